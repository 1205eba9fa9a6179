# The nodes for cluster.yml. Each host needs biha's package, and a free port and control port (port + 1).
biha:
  hosts:
    db1:
      biha_node_id: 1
    db2:
      biha_node_id: 2
    db3:
      biha_node_id: 3
  vars:
    # The operating system user that runs the server, and a missing or empty directory that this user can fill.
    biha_user: postgres
    biha_pgdata: /var/lib/postgresql/biha
    # The address at which the other nodes and the clients reach a node.
    biha_host: "{{ inventory_hostname }}"
    biha_port: 5432
    # The durability level of a new cluster: async or node.
    biha_durability: async
    # All cluster parameters and client rules, as "bihactl settings show" prints them. Without this variable they are left alone.
    biha_settings: |
      max_connections = 120
      work_mem = '8MB'

      [pg_hba]
      host shop app 10.0.0.0/8 scram-sha-256
