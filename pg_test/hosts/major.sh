# A part of scripts/test/hosts: a major upgrade.
# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/test/hosts sets the variables

[ "$major" -lt 18 ] || return 0
# Debian has one major version in each release, so the hosts get the later version from another installation, with its biha.
newest=$(realpath "$BIHA_PRIVATE/newest")
original() { realpath "$newest/$1" | sed "s|^$newest/files||"; }
later=$(dirname "$(original bin)")
mkdir -p "$place/later" "$place/biha$(original libraries)" "$place/biha$(original extensions)"
cp "$newest/libraries/biha.so" "$place/biha$(original libraries)"
cp "$newest"/extensions/biha* "$place/biha$(original extensions)"
mount -t overlay -o "ro,lowerdir=$place/biha$later:$later" overlay "$place/later"
# shellcheck disable=SC2034 # containers.sh reads it
further_mounts=("--bind-ro=$place/later:$later")

new_hosts db1 db2 db3
play cluster.yml
# PostgreSQL 15.20 stores a column option that the earlier release 18.6 does not know.
sql "$(leader)" 'CREATE TABLE kept AS SELECT 7 AS n; UPDATE pg_attribute SET attoptions = NULL WHERE attrelid >= 16384'
sql "$(leader)" 'UPDATE pg_attribute SET attoptions = NULL WHERE attrelid >= 16384' biha_db
sql "$(leader)" "SELECT pg_create_physical_replication_slot('backup', true)" >/dev/null
sed -i "s|_version: $major|_version: 18\n    biha_bindir: $later/bin\n    biha_socket_directory: /tmp|" "$inventory"
refused 'slot:backup' major-upgrade.yml
expect "$major" on db2 "cat $data/PG_VERSION"
sql "$(leader)" "SELECT pg_drop_replication_slot('backup')"
ok 'a loss that is not accepted stops the major upgrade'

# With fewer forks than hosts, commands that wait for each other would never all start.
play major-upgrade.yml --forks 2
expect_in_units db1 db2 db3
! control db1 status | grep /unit: || fail 'a task about a unit remains'
unchanged major-upgrade.yml
on db3 'systemctl stop postgresql-biha'
play major-upgrade.yml
expect_in_units db3
unchanged cluster.yml
reboot_all
update="UPDATE kept SET n = n + 1 RETURNING left(current_setting('server_version'), 2), n"
expect '18|8' on "$(leader)" "sudo -u postgres psql -XAtq -h /tmp -c \"$update\""
ok 'the cluster is upgraded, and returns after a reboot'
