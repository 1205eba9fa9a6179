# Three PostgreSQL servers on one machine that look after themselves, to try it or to develop with. docs/install/containers.md
#
#   POSTGRES_PASSWORD=secret docker compose up -d
#
# Each of the ports 5001, 5002 and 5003 of this machine leads to the leader.
x-node: &node
  image: ${BIHA_IMAGE:-biha}
  environment:
    BIHA_NODES: db1 db2 db3
    # The same directory in the volume for every version of PostgreSQL
    PGDATA: /var/lib/postgresql/data/pgdata
    POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it to the password that the superuser gets}
  read_only: true
  tmpfs: [/tmp]
  shm_size: 256m
  restart: unless-stopped
  # A leader hands over before it stops.
  stop_grace_period: 60s

services:
  db1:
    <<: *node
    hostname: db1
    volumes: ["db1:/var/lib/postgresql/data", /run/postgresql]
    ports: ["127.0.0.1:5001:5000"]
  db2:
    <<: *node
    hostname: db2
    volumes: ["db2:/var/lib/postgresql/data", /run/postgresql]
    ports: ["127.0.0.1:5002:5000"]
  db3:
    <<: *node
    hostname: db3
    volumes: ["db3:/var/lib/postgresql/data", /run/postgresql]
    ports: ["127.0.0.1:5003:5000"]

volumes:
  db1:
  db2:
  db3:
