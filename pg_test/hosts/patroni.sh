# A part of scripts/test/hosts: the conversion of a cluster that Debian's Patroni runs, with postgresql.conf in /etc.
# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/test/hosts sets the variables

new_hosts db1 db2 db3 lb1
data=/var/lib/postgresql/$major/shop
etc=/etc/postgresql/$major/shop
on lb1 'DEBIAN_FRONTEND=noninteractive apt-get install -qq etcd-server >/dev/null
    printf "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379\nETCD_ADVERTISE_CLIENT_URLS=http://lb1:2379\n" >/etc/default/etcd
    systemctl restart etcd'
# The primary is not the first host of the inventory.
for host in db2 db1 db3; do
    on $host "mkdir -p /etc/postgresql-common/createcluster.d
        echo create_main_cluster = false >/etc/postgresql-common/createcluster.d/none.conf
        DEBIAN_FRONTEND=noninteractive apt-get install -qq postgresql-$major patroni python3-etcd >/dev/null 2>&1
        cat >/etc/patroni/config.yml && systemctl enable -q patroni && systemctl restart patroni" <<PATRONI
scope: $major-shop
name: $host
etcd3: {host: "lb1:2379"}
restapi: {listen: "0.0.0.0:8008", connect_address: "$host:8008"}
bootstrap:
  method: pg_createcluster
  pg_createcluster: {command: /usr/share/patroni/pg_createcluster_patroni}
  dcs:
    loop_wait: 2
    postgresql:
      parameters: {work_mem: 5MB, wal_log_hints: "on"}
      pg_hba: [local all all peer, host all all samenet md5, host replication all samenet md5, host replication all 127.0.0.1/32 md5]
postgresql:
  create_replica_methods: [pg_clonecluster]
  pg_clonecluster: {command: /usr/share/patroni/pg_clonecluster_patroni}
  listen: "0.0.0.0:5432"
  connect_address: "$host:5432"
  use_unix_socket: true
  data_dir: $data
  config_dir: $etc
  bin_dir: /usr/lib/postgresql/$major/bin
  pgpass: /var/lib/postgresql/patroni.pgpass
  authentication:
    superuser: {username: postgres, password: secret-of-patroni}
    replication: {username: replicator, password: secret-of-patroni}
  parameters: {unix_socket_directories: /var/run/postgresql}
PATRONI
    await "Patroni to run $host" on $host "patronictl -c /etc/patroni/config.yml list | grep '$host .*running'"
done
sql db2 'CREATE TABLE kept AS SELECT 7 AS n'
refused 'Remove biha_settings' from-patroni.yml -e "biha_pgdata=$data"
sed -i "/biha_settings/,\$d; s|biha_pgdata: .*|biha_pgdata: $data|" "$inventory"
cat >>"$inventory" <<INVENTORY
    biha_patroni_file: /etc/patroni/config.yml
    biha_config_file: $etc/postgresql.conf
    biha_conversion_options: [--accept=synchronous]
INVENTORY

on db3 'systemd-run -q -u obstacle python3 -m http.server 5433'
await 'the obstacle' on db3 'ss -Hltn sport 5433 | grep .'
refused 'is in use' from-patroni.yml
on db3 'systemctl stop obstacle'
sql db3 "ALTER SYSTEM SET recovery_min_apply_delay = '1h'"
refused 'Remove the delay, and set it again' from-patroni.yml
sql db3 'ALTER SYSTEM RESET recovery_min_apply_delay'
on db2 "! test -e $data/pg_biha && ! patronictl -c /etc/patroni/config.yml show-config | grep pause"
ok "an obstacle or a delay on the last standby stops the conversion before Patroni is paused"

play from-patroni.yml
expect_in_units db1 db2 db3
unchanged from-patroni.yml
unchanged cluster.yml
on db3 'systemctl stop postgresql-biha'
# The first host of the inventory looks like a standby whose conversion was killed just before its end.
on db1 "sudo -u postgres touch $data/from-patroni.unfinished"
play from-patroni.yml
on db1 "! test -e $data/from-patroni.unfinished"
sed -i 's/^      biha_node_id: 3$/&\n    lb1:\n      biha_node_id: 4\n      biha_mode: referee/' "$inventory"
play cluster.yml
expect_no_secrets secret-of-patroni
reboot_all
sql "$(leader)" 'UPDATE kept SET n = n + 1'
expect 5MB sql db3 'SHOW work_mem'
on db2 '! systemctl is-active -q patroni'
expect_in_units db1 db2 db3 lb1
ok "Patroni's cluster is converted, and returns after a reboot"
data=/var/lib/postgresql/biha
