#!/bin/sh
# Usage: boot.sh TOOLS OVERLAY minimal|systemd
#        boot.sh TOOLS OVERLAY compare ORIGINAL
#
# Boots a qcow2 overlay of a disk from debian.sh. TOOLS is the directory that tests/boot/prepare.sh has made. The script
# becomes QEMU, which has no network and writes the serial console to standard output. After a successful boot the guest
# prints "guest is ready". QEMU then exits with 0, as it also does after a failed boot.
#
#   minimal   A shell script runs bash, Perl, apt and dpkg, and verifies the files of one package.
#   systemd   systemd starts multi-user.target, with the root file system writable.
#   compare   The guest prints "guest is comparing", compares its whole disk with the raw file ORIGINAL, and prints
#             "guest compared N bytes".
set -eu
tools=$1 overlay=$2 kind=$3
if [ "$kind" = compare ]; then
    set -- -drive "if=none,id=original,format=raw,readonly=on,file=$4" -device nvme,drive=original,serial=original
else
    set --
fi
# Nova's default is cache=none, so QEMU opens the overlay and its backing file with O_DIRECT.
exec "$tools/run" qemu-system-x86_64 -accel tcg -m 512 -nodefaults -display none -serial stdio -no-reboot \
    -L "$tools/unpacked/usr/share/seabios" -L "$tools/unpacked/usr/share/qemu" \
    -drive "if=none,id=disk,format=qcow2,cache=none,file=$overlay" \
    -device "nvme,drive=disk,serial=$kind,bootindex=0" "$@"
