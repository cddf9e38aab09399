#!/bin/sh
# Turns new mount and network namespaces into a test machine, prints "ready", and keeps the namespaces alive until
# standard input is closed. The machine sees the host's root file system through an overlay, so it cannot change it.
#
# Usage: boot.sh DIRECTORY [HOST_DIRECTORY]...
# DIRECTORY holds the machine's disks. Each HOST_DIRECTORY is mounted read-only at the same path.
set -eu
if [ "$(readlink /proc/self/ns/mnt)" = "$(readlink "/proc/$PPID/ns/mnt")" ]; then
    echo "boot.sh replaces the root file system, so it needs its own mount namespace" >&2
    exit 2
fi
cd "$1"
shift

mkdir memory root
mount -t tmpfs tmpfs memory
mkdir memory/upper memory/work
mount -t overlay overlay -o lowerdir=/,upperdir=memory/upper,workdir=memory/work root

# Glimpse's disk cache does not work on tmpfs, so data directories are on the host's disk.
for path in var/lib backup srv/admin; do
    mkdir -p "disk/$path" "root/$path"
    mount --bind "disk/$path" "root/$path"
done
for path in dev run mnt var/log; do
    mount -t tmpfs -o mode=755 tmpfs "root/$path"
done
for device in null zero random urandom; do
    touch "root/dev/$device"
    mount --bind "/dev/$device" "root/dev/$device"
done
ln -s /proc/self/fd root/dev/fd
ln -s /proc/self/fd/0 root/dev/stdin
mount -t proc proc root/proc
mount -t sysfs -o ro sysfs root/sys
for path in "$@"; do
    mkdir -p "root$path"
    mount --bind -o ro "$path" "root$path"
done

cd root
mkdir .host
pivot_root . .host
cd /
umount --no-mtab --lazy /.host

# The host may have Glimpse installed.
rm -rf /etc/glimpse /etc/openstack /usr/bin/glimpse /usr/local/bin/glimpse
sed -i '/^glimpse:/d' /etc/passwd /etc/shadow /etc/group /etc/gshadow

echo ready
exec cat
