# Run by the container "backup" of each pod. While its node leads, it takes a backup if the repository has none since the last scheduled
# time. The repository is the only state, so a failover neither skips nor repeats a backup.
# shellcheck shell=bash
set -u
trap exit TERM
interval=$((INTERVAL_MINUTES * 60))
offset=$(date -u -d "1970-01-01 $AT" +%s)

back_up_if_due() { # the last scheduled time
    local newest
    pgbackrest --log-level-console=warn stanza-create || return
    # In the JSON, only the times of backups have a number after "start".
    newest=$(pgbackrest --output=json info | grep -oE '"start":[0-9]+' | tail -n 1 | cut -d: -f2)
    [ "${newest:-0}" -ge "$1" ] || pgbackrest --log-level-console=info --type=full backup
}

satisfied=
while :; do
    due=$(((EPOCHSECONDS - offset) / interval * interval + offset))
    pause=10
    if [ "$due" != "$satisfied" ] &&
        psql -Xq -U "$PGBACKREST_PG1_USER" -d 'dbname=biha_db target_session_attrs=read-write connect_timeout=5' -c '' 2>/dev/null; then
        # bash runs a trap at once only while it waits for a background command.
        back_up_if_due "$due" &
        if wait $!; then satisfied=$due; else pause=60; fi
    fi
    sleep $pause &
    wait $!
done
