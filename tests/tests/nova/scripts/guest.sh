#!/bin/sh
# The first process of the guests that debian.sh makes. boot.sh passes the kind of boot as the disk's serial number, so
# that one image serves all kinds. The guest prints "guest is ready" only after a successful boot, and then stops.
set -eu
export PATH=/usr/sbin:/usr/bin

# Resets the machine, which ends QEMU. After a failure this process exits and the kernel panics, with the same effect.
report_ready() {
    echo "guest is ready"
    # Changing a setting waits until the console has sent everything.
    stty -F /dev/console -echo
    echo b >/proc/sysrq-trigger
}

[ "${1-}" != ready ] || report_ready
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
read -r kind </sys/class/nvme/nvme0/serial
case $kind in
systemd)
    exec /lib/systemd/systemd --unit=ready.service
    ;;
minimal)
    bash -c 'echo "Debian $(</etc/debian_version)"'
    perl -e 'print "Perl $^V\n"'
    apt-cache --version >/dev/null
    dpkg-query --show base-files
    (cd / && md5sum --quiet --check var/lib/dpkg/info/dpkg.md5sums)
    ;;
compare)
    # The root file system stays read-only, so the disk must still equal the original.
    until [ -b /dev/nvme1n1 ]; do sleep 0.1; done
    echo "guest is comparing"
    cmp /dev/nvme0n1 /dev/nvme1n1
    echo "guest compared $(blockdev --getsize64 /dev/nvme0n1) bytes"
    ;;
*)
    echo "unknown kind of boot: $kind"
    exit 1
    ;;
esac
report_ready
