# One inventory serves all playbooks. roles/biha/defaults/main.yml describes every variable.
biha:
  hosts:
    db1:
      biha_node_id: 1
    db2:
      biha_node_id: 2
    db3:
      biha_node_id: 3
  vars:
    biha_postgresql_version: 15
    biha_packages:
      - postgresql-15-biha_0.8.0-1_amd64.deb
    biha_pgdata: /var/lib/postgresql/biha
    biha_http_listen: "*:8008"
    biha_settings: |
      max_connections = 120
      work_mem = '8MB'

      [pg_hba]
      host shop app 10.0.0.0/8 scram-sha-256
