#!/bin/sh
# Waits until standard input is closed, and then undoes the faults that outlive the namespaces of a killed test: a
# process that waits for a frozen or throttled disk cannot exit. The argument is the test's directory.
cat
for disk in "$1"/*/*.disk; do
    for device in $(losetup --noheadings --output NAME --associated "$disk"); do
        unshare --mount sh -c "mount $device /mnt && fsfreeze --unfreeze /mnt" 2>/dev/null
    done
done
for group in /sys/fs/cgroup/"${1##*/}"-* /sys/fs/cgroup/*/"${1##*/}"-*; do
    for _ in $(seq 60); do
        if [ ! -d "$group" ] || rmdir "$group" 2>/dev/null; then break; fi
        sleep 1
    done
done
