# A part of scripts/test/hosts: hosts with systemd, SSH and sudo, which are containers in a network of their own.
# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/test/hosts sets "place" and "lower"

# The position of a host in this list determines its address. This script has 192.0.2.1.
all_hosts=(db1 db2 db3 db4 lb1)
declare -A containers=()
nspawn=$lower/usr/bin/systemd-nspawn
nspawn_libraries=$(find "$lower/usr/lib" -name 'libsystemd-shared-*.so' -printf '%h\n' -quit)

make_network() {
    local number=10 host
    ip link set lo up
    ip link add hub type bridge
    ip address add 192.0.2.1/24 dev hub
    ip link set hub up
    mkdir -p /run/netns
    mount -t tmpfs tmpfs /run/netns
    echo '127.0.0.1 localhost' >"$place/hosts"
    for host in "${all_hosts[@]}"; do
        number=$((number + 1))
        echo "192.0.2.$number $host" >>"$place/hosts"
        ip netns add "$host"
        ip link add "$host" type veth peer name eth0 netns "$host"
        ip link set "$host" master hub up
        ip -n "$host" address add "192.0.2.$number/24" dev eth0
        ip -n "$host" link set eth0 up
        ip -n "$host" link set lo up
    done
    mount --bind "$place/hosts" /etc/hosts
    ssh-keygen -q -t ed25519 -N '' -f "$place/key"
    cat >"$place/ssh_config" <<CONFIG
User dba
IdentityFile $place/key
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
CONFIG
}

# on HOST COMMAND: runs a shell command there as root.
on() { ssh -F "$place/ssh_config" "$1" "cd / && sudo sh -ec $(printf %q "$2")"; }

# systemd takes over the control group in which it starts, so each host needs its own.
control_groups() {
    findmnt -nr -t cgroup2 -o TARGET
    findmnt -nr -t cgroup -O name=systemd -o TARGET || true
}

boot() {
    local host group
    for host; do
        (
            for group in $(control_groups); do
                mkdir -p "$group/biha-$$-$host/start"
                echo "$BASHPID" >"$group/biha-$$-$host/start/cgroup.procs"
            done
            LD_LIBRARY_PATH=$nspawn_libraries:$(dirname "$nspawn_libraries") exec "$nspawn" -D "$place/$host/root" --register=no --keep-unit \
                --network-namespace-path="/run/netns/$host" --link-journal=no --resolv-conf=off --machine="biha-$$-$host" --hostname="$host" \
                --bind="$place/backup:/backup" "${further_mounts[@]}" --console=pipe --boot
        ) </dev/null >>"$place/$host/console" 2>&1 &
        containers[$host]=$!
    done
    for host; do await "$host to boot" on "$host" 'test -d /run/systemd/system && ! test -e /run/nologin'; done
}

# Waits until the hosts have shut down or were killed.
await_end() {
    local host group
    for host; do
        wait "${containers[$host]}" || true
        unset "containers[$host]"
        for group in $(control_groups); do
            await "the processes of $host to end" find "$group/biha-$$-$host" -depth -type d -delete
        done
    done
}

# Kills all processes of the hosts at once.
power_off() {
    local host
    for host; do pkill -KILL -P "${containers[$host]}" || true; done
    await_end "$@"
}

# Replaces all hosts by these empty hosts.
new_hosts() {
    local host root
    power_off "${!containers[@]}"
    for root in "$place"/*/root; do
        if mountpoint -q "$root"; then umount "$root"; fi
    done
    rm -rf "$place/backup"
    install -d -m 1777 "$place/backup"
    for host; do
        root=$place/$host/root
        rm -rf "${place:?}/$host"
        mkdir -p "$place/$host"/{upper,work,root}
        mount -t overlay -o "redirect_dir=on,lowerdir=$lower,upperdir=$place/$host/upper,workdir=$place/$host/work" overlay "$root"
        cp "$place/hosts" "$root/etc/hosts"
        echo "$host" >"$root/etc/hostname"
        rm -f "$root/etc/machine-id"
        tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
        chroot "$root" useradd --create-home --shell /bin/bash --password '*' dba
        install -D -m 644 "$place/key.pub" "$root/home/dba/.ssh/authorized_keys"
        echo 'dba ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/dba"
        # The hosts reach no repository, so their package lists must count as current.
        mkdir -p "$root/var/lib/apt/periodic"
        touch "$root/var/lib/apt/periodic/update-success-stamp"
    done
    boot "$@"
}
