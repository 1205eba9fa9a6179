# Each host of the group "biha" needs a unique biha_node_id.

# The packages of a node, for Debian and Ubuntu. A name that ends with .deb is a file beside the playbook, and apt finds any other name.
# With an empty list, the role installs nothing, and bihactl must be in the PATH.
biha_packages: []
biha_postgresql_version: 15
biha_bindir: /usr/lib/postgresql/{{ biha_postgresql_version }}/bin
# Whether systemd runs the server, in the unit postgresql-biha. Otherwise bihactl starts a new node, and nothing starts it at boot.
biha_service: "{{ biha_packages | length > 0 }}"

# The operating system user that runs the server, and a directory that is missing, empty or this node.
biha_user: postgres
biha_pgdata: /var/lib/postgresql/biha
# Where the server has its Unix socket. The role does not set that parameter.
biha_socket_directory: /var/run/postgresql

# The following variables apply only when a node is created.
# The address at which the other nodes and the clients reach a node. The control port is the port plus 1.
biha_host: "{{ inventory_hostname }}"
biha_port: 5432
# The address of the health checks and metrics, such as "*:8008". Load balancers need it.
biha_http_listen: ""
# PostgreSQL's addresses on a new node, such as "*". By default bihactl chooses them.
biha_listen_addresses: ""
# regular, referee or referee_with_wal.
biha_mode: regular
# The durability level of a new cluster, as for "bihactl init --durability". Empty is the default level, node,continue.
biha_durability: ""

# biha_settings: all cluster parameters and client rules, as "bihactl settings show" prints them. They replace the present ones.
# Without this variable they are left alone.

# The section [global] of pgbackrest.conf, such as {repo1-path: /backup/pgbackrest, repo1-retention-full: 7}. The role replaces that file,
# and all data nodes must reach the same repository.
# If this is not empty, the cluster archives its WAL, and takes and rehearses a full backup each night. That needs biha_settings.
biha_pgbackrest: {}
biha_stanza: main
biha_backup_time: "01:00"
biha_rehearsal_time: "04:00"
# The rehearsal needs disk space for a copy of the database in this directory of this node.
biha_rehearsal_host: "{{ biha_data_nodes | last }}"
biha_rehearsal_directory: /var/tmp/biha-rehearsal

# The hosts of the optional group "biha_balancers" offer the leader on port 5000, and the followers on port 5001.
# proxy or haproxy.
biha_balancer: proxy
# The package with bihactl, for a proxy on a host that is not a node.
biha_proxy_packages: []
# The users of PgBouncer, each with its password or SCRAM secret. If this is not empty, PgBouncer listens on port 6432.
biha_pgbouncer_users: {}
# session or transaction. With transaction, clients get each other's session state, such as a value from SET.
biha_pgbouncer_pool_mode: session

# For major-upgrade.yml: further options of "bihactl upgrade" on the leader, such as --accept=slot:barman.
biha_upgrade_options: []

# For from-patroni.yml: Patroni's file and unit, and further options of the conversion, such as --accept=synchronous.
biha_patroni_file: /etc/patroni.yml
biha_patroni_unit: patroni
biha_conversion_options: []
# The path of postgresql.conf, if Patroni keeps it outside the data directory.
biha_config_file: ""
