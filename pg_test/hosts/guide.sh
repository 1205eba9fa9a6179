# A part of scripts/test/hosts: types the commands of the user guide and of everyday tasks, and requires those lines of its output that are the same in every run.
# A comment "<!-- test: COMMAND -->" in the guide does what the text only describes.
# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/test/hosts sets the variables

new_hosts db1 db2 db3
for host in db1 db2 db3; do
    cp "$package" "$place/$host/root/home/dba"
    install -m 600 "$place/key" "$place/$host/root/home/dba/.ssh/id_ed25519"
    grep -v '^IdentityFile\|^User ' "$place/ssh_config" >"$place/$host/root/home/dba/.ssh/config"
    on $host 'chown -R dba /home/dba; echo "APT::Get::Assume-Yes true;" >/etc/apt/apt.conf.d/50yes'
done

exports='' moment='' previous='' said='' block=()
type_command() { # host, command
    local command=${2//postgresql\/15\//postgresql/$major/} status=0 terminal=-T
    command=${command//postgresql@15-/postgresql@$major-}
    [[ $command != export* ]] || exports="$command;"
    command=$(sed -E "s/--target-time '[^']*'/--target-time '$moment'/" <<<"$command")
    command=$(sed -E "s/(settings (diff|rollback)) [0-9]+$/\1 $previous/" <<<"$command")
    # These commands ask for a confirmation, which needs a terminal.
    [[ $command != *--in-place* && $command != *drill ]] || terminal=-tt
    said=$(ssh $terminal -F "$place/ssh_config" "$1" "$exports $command" <<<yes 2>&1) || status=$?
    [[ $command != *--in-place* && $command != *--verify* || $said != *'Set again'* ]] || fail "a temporary copy needs no settings: $said"
    printf '%s$ %s\n%s\n' "$1" "$2" "$said" >>"${TRANSCRIPT:-/dev/null}"
    [[ $command != *'SELECT now()'* ]] || moment=$(head -n 1 <<<"$said")
    # A reboot may end the connection before the command has returned.
    [[ $status = 0 || $command == *reboot ]] || fail "$1\$ $command"$'\n'"$said"
}
repeat_block() {
    local host command
    for host; do
        for command in "${block[@]}"; do type_command "$host" "$command"; done
    done
}

type_text() { # the text is standard input
    local line is_in_block=
    while IFS= read -r -u 3 line; do
        if [[ $line == '```console' ]]; then
            is_in_block=yes block=()
        elif [[ $line == '```' ]]; then
            is_in_block=
        elif [[ $line =~ ^'<!-- test: '(.*)' -->'$ ]]; then
            eval "${BASH_REMATCH[1]}"
        elif [[ $line =~ ^(db[0-9])\$\ (.*) ]]; then
            block+=("${BASH_REMATCH[2]}")
            type_command "${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}"
        elif [[ $is_in_block && $line != ... && $line != *[0-9]* ]]; then
            [[ $(tr -s ' ' <<<"$said") == *"$(tr -s ' ' <<<"$line")"* ]] || fail "\"$line\" is not in the output of ${block[-1]}"$'\n'"$said"
        fi
    done 3< <(sed -z 's/\\\n *//g')
}
type_section() { # page, heading
    local text
    text=$(awk -v heading="$2" '/^#+ / { inside = substr($0, index($0, " ") + 1) == heading } inside' "docs/$1.md")
    [[ $text == *'$ '* ]] || fail "$1 has no commands under \"$2\""
    type_text <<<"$text"
}

type_text <docs/start/guide.md
expect 1001 sql db3 'SELECT count(*) FROM orders' shop
ok 'the commands of the user guide work as typed'

type_section configure/parameters 'Changing a parameter'
previous=$(sql db1 'SELECT max(version) FROM biha.parameter_versions' biha_db)
type_section configure/parameters 'Undoing a change'
expect 0 sql db1 'SHOW statement_timeout'
type_section configure/parameters 'Values for a role or a node'
type_section configure/parameters 'Client rules'
type_section configure/parameters 'Version control and drift'
type_section configure/read-replicas 'Replication lag'
type_section operate/upgrades 'Installed versions'
type_section operate/monitoring 'Server log'
type_section recover/troubleshooting 'A disk fills up'
type_section operate/nodes 'A copy for tests'
type_section operate/monitoring 'A user for monitoring'
type_section operate/monitoring 'Nagios and Icinga'
type_section configure/proxy Setup
type_section configure/connect HAProxy
await HAProxy ssh -F "$place/ssh_config" db3 'psql -h db2 -p 5000 -U app -d shop -c "UPDATE orders SET id = id WHERE id = 1"'

type_section operate/automation 'Jobs on the leader'
on db1 'cut -d" " -f7- /etc/cron.d/nightly >/backup/job && chmod a+r /backup/job'
for host in db2 db1; do on $host 'sudo -u postgres sh /backup/job'; done
expect 1 sql db1 "SELECT analyze_count FROM pg_stat_user_tables WHERE relname = 'orders'" shop
! on db1 'sh /backup/job' 2>/dev/null || fail 'the job succeeds without a login'

sql db1 'CREATE DATABASE old_shop'
sql db1 'ALTER DATABASE old_shop SET default_transaction_read_only = on'
severity() { sql db1 "SELECT severity FROM biha.problems() WHERE subject = 'old_shop'" biha_db | grep -x "$1"; }
await 'the warning' severity warning
type_section recover/problems 'Accepting a warning'
await 'the notice' severity notice
sql db1 'DROP DATABASE old_shop WITH (FORCE)'

on db1 'cd /backup && openssl req -x509 -nodes -subj /CN=shop -addext subjectAltName=DNS:db1,DNS:db2,DNS:db3 -keyout server.key -out server.crt 2>/dev/null'
for host in db1 db2 db3; do on $host 'install -o dba /backup/server.crt /backup/server.key /home/dba'; done
type_section configure/security 'A certificate for clients'
ssh -F "$place/ssh_config" db3 'psql "host=db2 dbname=shop user=app sslmode=verify-full sslrootcert=server.crt" -c ""'

for host in db1 db2 db3; do sql $host "ALTER SYSTEM SET biha.http_listen = ''"; done
on db1 'sudo -u postgres bihactl restart --rolling'
! on db2 'bihactl leads' || fail 'HTTP is not off'
type_section reference/http 'Enabling HTTP'
on db1 'sudo -u postgres bihactl switchover --to 1 && bihactl leads'
type_section operate/maintenance 'Stopping and starting'
type_section operate/nodes 'Rebuilding a node'
type_section configure/logical-replication 'Setting up slot failover'
sql db1 "SELECT pg_drop_replication_slot('cdc')" shop
type_section configure/read-replicas 'Long queries'
sql db3 'ALTER SYSTEM RESET max_standby_streaming_delay'
on db1 'sudo -u postgres bihactl settings set --node 3 biha.can_be_leader=on'
type_section configure/connect 'Finding the leader in a script'
type_section configure/hooks 'Event command'
type_section operate/maintenance 'Testing that every node can lead'
await 'the event command' on db2 'journalctl -t biha | grep "db2 is the leader"'
type_section operate/maintenance 'Rehearsing a failover'
type_section operate/maintenance 'Restarting one follower'
type_section operate/maintenance 'Rolling restart'
on db1 'sudo -u postgres bihactl switchover --to 1'
type_section recover/troubleshooting 'Reporting a bug'
type_section operate/maintenance 'Choosing which nodes may lead'
type_section operate/maintenance 'Taking a host down'
type_section operate/verification 'Comparing all nodes'
type_section operate/verification 'Periodic verification'
type_section configure/security 'Rotating secrets'
type_section operate/nodes 'Removing a node'
type_section operate/maintenance 'Changing max_connections and related limits'
for host in db1 db2 db3; do expect 80 sql $host 'SHOW max_connections'; done
type_section reference/configuration 'Election timeout'
type_section operate/nodes 'Changing an address'
on db1 'sudo -u postgres bihactl status | grep "FOLLOWER  *192.0.2.13:5432"'
said=$(ssh -F "$place/ssh_config" db1 bihactl status 2>&1) && fail 'a user without a role has logged in'
[[ $said == *'sudo -u postgres bihactl status'* ]] || fail "$said"
said=$(ssh -F "$place/ssh_config" db1 PGHOST=db2 bihactl status 2>&1) && fail 'a user without a role has logged in'
[[ $said != *'sudo -u postgres'* ]] || fail "the hint leads to another server: $said"
ok 'the everyday tasks of the other pages work as typed'
