#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the test guest. It counts its boots on the disk, so that a snapshot shows what it has kept.
/bin/busybox --install -s /bin
mount -t devtmpfs devtmpfs /dev
boots=$(($(cat /boots) + 1))
echo $boots >/boots
sync
echo "guest is ready: boot $boots, $(md5sum -c /payload.md5 2>&1)"

# Reads the third partition, which no boot needs, past the guest's page cache.
verify() {
    [ "$(dd if=/dev/vda3 bs=1M iflag=direct status=none | md5sum)" = "$(cat /partition.md5)" ]
}

# Each line on the serial console is a command.
while read -r line; do
    eval "$line"
    echo "guest exit status: $?."
done
