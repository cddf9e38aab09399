#!/bin/bash
# Usage: run.sh GLIMPSE TEST_FILE [PYTEST OPTION...]
#
# Runs one file of tests in new namespaces, which have no route to anything else. Needs root and Debian 12.
#
#   DEPLOY_TOOLS   the installed programs, which every user must be able to reach (default /var/cache/glimpse-deploy)
#   DEPLOY_STATE   the data and the logs, which the tests see as /srv (default /var/tmp/glimpse-deploy)
#   DEPLOY_SOURCES for test_templates.py: a directory with helm, and with the checkouts glance-operator, openstack-helm,
#                  openstack-helm-2026.1 (its tag 2026.1.0) and kolla-ansible (a branch for 2026.2)
set -euo pipefail
umask 022

if [[ $# -lt 2 || ! -x $1 ]]; then
    sed -n '2,/^set /s/^# \?//p' "$0" >&2
    exit 2
fi
here=$(dirname "$(realpath "$0")")
tools=$(realpath -m "${DEPLOY_TOOLS:-/var/cache/glimpse-deploy}")
state=$(realpath -m "${DEPLOY_STATE:-/var/tmp/glimpse-deploy}")

mkdir -p "$state"
exec 9>"$state/lock"
flock -n 9 || { echo "another run uses $state" >&2 && exit 1; }
unshare --mount "$here/install.sh" "$tools"
flock "$tools/lock" unshare --mount "$here/../../ops/package/image/base.sh" "$tools/image-base"
rm -rf --one-file-system "${state:?}/srv"
mkdir -p "$state/srv/log"
echo "logs: $state/srv/log"

# The hosts' systemd manages only what is below these cgroups.
cgroups=()
for hierarchy in /sys/fs/cgroup{,/systemd,/unified}; do
    [[ ! -e $hierarchy/cgroup.procs ]] || cgroups+=("$hierarchy/glimpse-deploy-$$")
done
mkdir "${cgroups[@]}"

clean_up() {
    find "$state/srv" -mindepth 1 -maxdepth 1 ! -name log -exec rm -rf --one-file-system {} +
    find "${cgroups[@]}" -depth -type d -delete
}
trap clean_up EXIT

# The kernel ends all processes of a PID namespace with its first one, and their mounts and networks with them.
# shellcheck disable=SC2016
env -i -C "$here" LANG=C.UTF-8 HOME=/srv PATH="$tools/venv/bin:/usr/sbin:/usr/bin" PYTHONUNBUFFERED=1 \
    GLIMPSE_BIN="$(realpath "$1")" DEPLOY_TOOLS="$tools" DEPLOY_CGROUPS="${cgroups[*]}" \
    DEPLOY_SOURCES="${DEPLOY_SOURCES:+$(realpath "$DEPLOY_SOURCES")}" \
    unshare --pid --kill-child --mount-proc --net --uts --ipc sh -ec '
        mount --bind "$0" /srv
        mount -t tmpfs -o mode=755 tmpfs /run
        hostname localhost
        ip link set lo up
        ip link add cloud up address 02:00:00:00:00:01 type bridge
        ip address add 192.0.2.1/24 dev cloud
        pytest "$@" || exit' "$state/srv" "${@:2}"
