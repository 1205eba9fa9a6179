# A part of scripts/test/hosts: the life of a cluster, from empty hosts to the removal of biha.
# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/test/hosts sets the variables

new_hosts db1 db2 db3 db4 lb1
play cluster.yml --check
changes || fail 'the check of empty hosts reports no change'
on db1 '! getent passwd postgres && ! test -e /etc/postgresql-common'
ok 'a check changes nothing on empty hosts'

began=$SECONDS
play cluster.yml
ok "three empty hosts are a cluster that passes doctor after $((SECONDS - began)) s"
expect_in_units db1 db2 db3
expect 120 sql db3 'SHOW max_connections'
sql "$(leader)" "CREATE ROLE app LOGIN PASSWORD 'secret-of-app'"
sql "$(leader)" 'CREATE DATABASE shop OWNER app'
sql "$(leader)" 'SET ROLE app; CREATE TABLE kept AS SELECT 7 AS n' shop
unchanged cluster.yml
unchanged cluster.yml --check
refused 'run major-upgrade.yml' cluster.yml -e biha_postgresql_version=$((major + 1))
sed -i "s/'8MB'/'9MB'/; s|10.0.0.0/8 scram-sha-256|192.0.2.0/24 scram-sha-256\n      host all nobody 10.0.0.0/8 radius radiusservers=db1 radiussecrets=secret-of-rule|" "$inventory"
play cluster.yml --check
changes || fail 'the check reports no changed setting'
expect 8MB sql db1 'SHOW work_mem'
ok 'a second run changes nothing, and a check reports a change without making it'

sed -i 's/^      biha_node_id: 3$/&\n    db4:\n      biha_node_id: 4\n      biha_mode: referee/' "$inventory"
cat >>"$inventory" <<INVENTORY
    biha_pgbackrest: {repo1-path: /backup/pgbackrest, repo1-retention-full: 2, repo1-cipher-type: aes-256-cbc, repo1-cipher-pass: secret-of-repository}
biha_balancers:
  hosts:
    db4:
    lb1:
      biha_balancer: haproxy
      biha_pgbouncer_users: {app: secret-of-app}
INVENTORY
play cluster.yml --check
changes || fail 'the check reports no new host'
on db4 '! getent passwd postgres'
on db4 "mkdir -p $data && echo precious >$data/file && chmod -R a+rwX $data"
refused 'not empty' cluster.yml
expect precious on db4 "cat $data/file"
on db4 "rm -r $data"
on db2 'mkdir -p /etc/pgbackrest && touch /etc/pgbackrest/pgbackrest.conf'
refused 'pgBackRest prefers' cluster.yml
on db2 'rm /etc/pgbackrest/pgbackrest.conf'
play cluster.yml
expect_in_units db4
expect 9MB sql db2 'SHOW work_mem'
unchanged cluster.yml
unchanged cluster.yml --check
ok 'a directory with other data is refused; a referee, pgBackRest and load balancers are added'

through() { on db1 "PGPASSWORD=secret-of-app psql -XAtq -h $1 -p $2 -U app -d shop -c '$3'"; }
reboot_all
control db1 'status --wait=200' >/dev/null
for address in 'db4 5000' 'lb1 5000' 'lb1 6432'; do
    # shellcheck disable=SC2086 # a host and a port
    await "a write through $address" through $address 'UPDATE kept SET n = 7'
done
for host in db1 db2 db3; do on $host 'systemctl is-active -q biha-backup.timer && systemctl start biha-backup'; done
expect 2 on db1 'sudo -u postgres pgbackrest info | grep -c "full backup"'
on db3 'systemctl is-active -q biha-rehearsal.timer && systemctl start biha-rehearsal && journalctl -u biha-rehearsal | grep -q " equal: "'
before=$(postmaster db2)
on db2 "kill -KILL $before"
await 'systemd to restart a killed server' on db2 "test \$(systemctl show -p NRestarts --value postgresql-biha) = 1"
control db1 'status --wait=200' >/dev/null
ok 'after a reboot of all hosts, the servers, the load balancers, the backup and the rehearsal work'

[ "$(leader)" != db1 ] || control db1 switchover
control db2 'status --wait=200' >/dev/null
on db1 "systemctl stop postgresql-biha && rm -r $data"
refused 'node 1 is already a member' cluster.yml
control db2 'remove --id 1'
play cluster.yml
expect 7 sql db1 'TABLE kept' shop
ok 'a lost first node returns as a follower'

dpkg-deb -R "$package" "$place/unpacked"
sed -i '/^Version:/s/$/+1/' "$place/unpacked/DEBIAN/control"
dpkg-deb -Znone -b "$place/unpacked" "$place/project/$(basename "$package")" >/dev/null
rm -r "$place/unpacked"
play upgrade.yml
for host in db1 db2 db3 db4; do
    on $host "dpkg-query -W postgresql-$major-biha | grep -q +1 && ! grep 'biha.so (deleted)' /proc/$(postmaster $host)/maps"
done
unchanged upgrade.yml
expect_no_secrets secret-of-rule secret-of-repository '"secret-of-app"'
ok 'a new package is installed and loaded on all nodes, and no secret is logged'

control db1 'switchover --to 2'
last=$(leader)
control "$last" 'settings set biha.durability=node'
refused 'biha_leave=true' leave.yml
play leave.yml --check -e biha_leave=true
expect "$last" leader
play leave.yml -e biha_leave=true
unchanged leave.yml -e biha_leave=true
on "$last" 'systemctl stop postgresql-biha'
play leave.yml -e biha_leave=true
await 'the former leader after an interrupted run' sql "$last" 'TABLE kept' shop
reboot_all
await 'the former leader to accept writes' sql "$last" 'UPDATE kept SET n = n + 1' shop
expect '' sql "$last" 'SHOW shared_preload_libraries'
for host in db1 db2 db3; do
    [ $host = "$last" ] || on $host "! systemctl is-active -q postgresql-biha && test -e $data/PG_VERSION"
done
on db1 "rm -r $data"
refused 'no host is a data node' cluster.yml
on db1 "! test -e $data/pg_biha"
expect 8 sql "$last" 'TABLE kept' shop
ok 'only the former leader runs after the removal, and no data is deleted'
