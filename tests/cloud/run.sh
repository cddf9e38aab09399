#!/bin/bash
# Runs tests or a benchmark in a real OpenStack cloud on this machine. Needs root, FUSE and Debian 12 on x86-64.
#
#   run.sh [--keep] test GLIMPSE [--full] [PYTEST OPTION...]
#   run.sh [--keep] bench GLIMPSE [--rounds N] [--disk ext4|xfs|small...] [--mbit RATE...] [--snapshot]
#   run.sh [--keep] bench-ceph GLIMPSE [--rounds N] [--disk-gib N] [--data-mib N] [--large ext4|xfs]
#   run.sh exec control|threading|eventlet COMMAND...    runs a command on a machine of a cloud that was kept
#   run.sh down                                          stops a cloud that was kept
#
# With --keep the cloud stays up, and the next run uses it.
#
#   CLOUD_TOOLS   the installed programs, which every user must be able to reach (default /var/cache/glimpse-cloud)
#   CLOUD_STATE   the data and the logs (default /var/tmp/glimpse-cloud)
#   BENCH_DIR     where `bench` saves its results for `cargo xtask bench headline` (default target/bench)
set -euo pipefail
umask 022

here=$(dirname "$(realpath "$0")")
tools=$(realpath -m "${CLOUD_TOOLS:-/var/cache/glimpse-cloud}")
state=$(realpath -m "${CLOUD_STATE:-/var/tmp/glimpse-cloud}")

usage() {
    sed -n '2,/^set /s/^# \?//p' "$0" >&2
    exit 2
}

# Prints the ID of the first process in the cloud's PID namespace, and fails if the cloud is down.
init_pid() {
    local pid
    [[ -f $state/unshare.pid ]] && pid=$(pgrep -P "$(<"$state/unshare.pid")") &&
        [[ /proc/$pid/root/srv -ef $state/srv ]] && echo "$pid"
}

up() {
    init_pid >/dev/null && return
    rm -rf --one-file-system "${state:?}/srv"
    mkdir -p "$state"/srv/{bin,log,run}
    ln -s "$tools" "$state/srv/tools"
    setsid unshare --pid --fork --mount-proc --net --uts --ipc "$here/machine.sh" control "$state/srv" \
        </dev/null &>"$state/srv/log/control.log" 9>&- &
    echo $! >"$state/unshare.pid"
    until [[ -f $state/srv/run/control.ready ]]; do
        kill -0 $! || { cat "$state/srv/log/control.log" >&2 && exit 1; }
        sleep 0.1
    done
}

# The kernel ends all processes of a PID namespace with its first one, and their mounts and networks with them.
down() {
    local pid
    pid=$(init_pid) || return 0
    kill -KILL "$pid"
    timeout 60 tail -s 0.1 --pid "$pid" -f /dev/null
    find "$state/srv" -mindepth 1 -maxdepth 1 ! -name log -exec rm -rf --one-file-system {} +
}

inside() {
    local pid
    pid=$(init_pid) || { echo "the cloud is down" >&2 && exit 1; }
    nsenter --target "$pid" --pid --mount --net --uts --ipc env -i -C "$here" LANG=C.UTF-8 HOME=/srv \
        PATH="/srv/bin:$tools/venv/bin:/usr/sbin:/usr/bin:$tools/unpacked/usr/bin" PYTHONUNBUFFERED=1 "$@" 9>&-
}

# Saves the results under the hash of the binary, also if they miss a target.
bench() {
    local status=0 results=$state/srv/log/boots.json hash
    hash=$(sha256sum <"$state/srv/bin/glimpse")
    rm -f "$results"
    inside python bench.py "$@" || status=$?
    [[ ! -f $results ]] ||
        install -vD -m 644 "$results" "${BENCH_DIR:-$here/../../target/bench}/headline/${hash:0:16}/boots.json"
    return "$status"
}

keep=false
[[ ${1-} != --keep ]] || { keep=true && shift; }
case ${1-} in
test | bench | bench-ceph)
    [[ -f ${2-} && -x $2 ]] || usage
    mkdir -p "$state"
    exec 9>"$state/lock"
    flock -n 9 || { echo "another run uses $state" >&2 && exit 1; }
    "$here/install.sh" "$tools"
    if [[ $1 == bench || $* == *--large* ]]; then "$here/image.sh" "$tools" debian; fi
    $keep || trap down EXIT
    echo "logs: $state/srv/log"
    up
    install "$2" "$state/srv/bin/glimpse"
    case $1 in
    test) inside pytest "${@:3}" ;;
    bench) bench "${@:3}" ;;
    bench-ceph) inside python -W ignore bench_ceph.py "${@:3}" ;;
    esac
    ;;
exec)
    (($# > 2)) || usage
    inside nsenter --target "$(<"$state/srv/run/$2.ready")" --mount --net --uts "${@:3}"
    ;;
down) down ;;
*) usage ;;
esac
