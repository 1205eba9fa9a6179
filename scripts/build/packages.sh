# shellcheck shell=bash
# Functions that install missing packages of Debian or Ubuntu: "need" collects them, and "install_missing" installs them.

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}
# On a machine that has just booted, another apt may be running. "apt-get install" can wait for its lock, but "apt-get update" cannot.
apt_update() {
    local said _
    for _ in {1..120}; do
        if said=$(as_root env LC_ALL=C apt-get update -q 2>&1); then return; fi
        grep -q 'Could not get lock' <<<"$said" || break
        sleep 5
    done
    echo "$said" >&2
    return 1
}

missing=()
need() { # file patterns, and the package that is missing if no file matches
    # shellcheck disable=SC2086 # patterns
    [ -n "$(ls -d $1 2>/dev/null)" ] || missing+=("$2")
}

install_command() {
    if command -v apt-get >/dev/null; then
        echo "As root, run: apt-get update && apt-get install --no-install-recommends ${missing[*]}"
    else
        echo "Install this system's counterparts of Debian's packages ${missing[*]}"
    fi
}

install_missing() {
    [ ${#missing[@]} -gt 0 ] || return 0
    if ! command -v apt-get >/dev/null || ! as_root true 2>/dev/null; then
        echo "Prerequisites are missing. $(install_command)" >&2
        return 1
    fi
    echo "installing ${missing[*]}"
    apt_update || return
    # shellcheck disable=SC2016 # the inner shell expands the variables
    as_root env DEBIAN_FRONTEND=noninteractive bash -euc '
        # These files keep the packages from starting services, and PostgreSQL from creating a cluster. They exist only meanwhile.
        policy=/usr/sbin/policy-rc.d no_cluster=/etc/postgresql-common/createcluster.d/biha-installation.conf
        created=("$no_cluster")
        trap '\''rm -f "${created[@]}"; rmdir -p --ignore-fail-on-non-empty "${no_cluster%/*}"'\'' EXIT
        mkdir -p "${no_cluster%/*}"
        echo "create_main_cluster = false" >"$no_cluster"
        if ! [ -e "$policy" ]; then
            created+=("$policy")
            printf "#!/bin/sh\nexit 101\n" >"$policy"
            chmod 755 "$policy"
        fi
        apt-get install -q -y --no-install-recommends -o DPkg::Lock::Timeout=600 "$@"' install "${missing[@]}" || return
    missing=()
}
