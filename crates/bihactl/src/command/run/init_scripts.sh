# shellcheck shell=bash
# Runs the init scripts of a new cluster in one shell, with the functions that scripts for the official image expect.
# Arguments: the scripts' directory, the file that records the progress, and how many scripts have already run.
set -Eeo pipefail
exec 1>&2
readonly bihactl_directory=$1 bihactl_progress=$2 bihactl_finished=$3

docker_process_sql() {
    psql --no-psqlrc --no-password --set ON_ERROR_STOP=1 --username "$POSTGRES_USER" ${POSTGRES_DB:+--dbname "$POSTGRES_DB"} "$@"
}
# shellcheck disable=SC2034 # for the scripts
psql=(docker_process_sql)

docker_temp_server_stop() { pg_ctl stop --wait --mode fast; }
# Unlike "start", "restart" repeats the options of the last start.
docker_temp_server_start() { pg_ctl restart --wait --mode fast; }

# file_env NAME [DEFAULT]: exports NAME, with the content of the file NAME_FILE if it has no value.
file_env() {
    local bihactl_file=$1_FILE bihactl_value=${!1:-}
    if [ -z "$bihactl_value" ] && [ -n "${!bihactl_file:-}" ]; then bihactl_value=$(<"${!bihactl_file}"); fi
    export "$1=${bihactl_value:-${2:-}}"
}

docker_process_init_files() {
    local bihactl_script
    for bihactl_script in "$@"; do
        case $bihactl_script in
        *.sh | *.sql | *.sql.gz | *.sql.xz | *.sql.zst) printf 'bihactl: running "%s"\n' "$bihactl_script" ;;
        *) printf 'bihactl: note: ignoring "%s"\n' "$bihactl_script" ;;
        esac
        case $bihactl_script in
        *.sql) docker_process_sql --file "$bihactl_script" ;;
        *.sql.gz) gzip -dc <"$bihactl_script" | docker_process_sql ;;
        *.sql.xz) xz -dc <"$bihactl_script" | docker_process_sql ;;
        *.sql.zst) zstd -dc <"$bihactl_script" | docker_process_sql ;;
        *.sh)
            if [ -x "$bihactl_script" ]; then
                "$bihactl_script"
            else
                BASH_ARGV0=$bihactl_script
                # shellcheck disable=SC1090 # the operator's file
                . "$bihactl_script"
            fi
            ;;
        esac
    done
}

# The shell sorts by the container's locale, and omits hidden files.
set -- "$bihactl_directory"/*
for bihactl_next in "${@:bihactl_finished+1}"; do
    printf '%s\0' "$bihactl_next" >>"$bihactl_progress"
    docker_process_init_files "$bihactl_next"
done
printf '\0' >>"$bihactl_progress"
