#!/bin/bash
# Usage: image.sh TOOLS small FOLDER    writes disk.raw, with busybox and new random data, and its kernel and ramdisk
#        image.sh TOOLS debian          writes TOOLS/debian.qcow2, unless it is up to date
#
# Makes disks that boot from virtio, which is what Nova gives a guest. TOOLS is the directory of install.sh.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
tools=$(realpath "$1")
busybox=$tools/unpacked/bin/busybox

make_ramdisk() {
    local number=10 module
    mkdir -p initrd/{bin,dev,modules,root}
    cp "$busybox" initrd/bin/
    for module in virtio_ring virtio virtio_pci_{modern,legacy}_dev virtio_pci virtio_blk; do
        cp "$tools"/unpacked/lib/modules/*/kernel/drivers/*/"$module.ko" "initrd/modules/$((number++)).ko"
    done
    install /dev/stdin initrd/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do insmod "$module"; done
until [ -b /dev/vda2 ]; do sleep 0.1; done
mount -t ext4 /dev/vda2 /root
exec switch_root /root /sbin/init
END
    (cd initrd && find . | "$busybox" cpio -o -H newc 2>/dev/null) >ramdisk
}

# Writes the boot loader and the first partition of disk.raw. The arguments are added to the kernel's command line.
make_bootable() {
    make_ramdisk
    cp "$tools"/unpacked/boot/vmlinuz-* kernel
    cat >syslinux.cfg <<END
DEFAULT linux
LABEL linux
LINUX kernel
APPEND initrd=ramdisk console=ttyS0 quiet no_timer_check nokaslr mitigations=off cryptomgr.notests $*
END
    dd if=/usr/lib/syslinux/mbr/mbr.bin of=disk.raw conv=notrunc status=none
    mkfs.fat -C -F 16 -h 2048 boot.raw $((31 * 1024)) >/dev/null
    syslinux --install boot.raw
    mcopy -i boot.raw kernel ramdisk syslinux.cfg ::
    dd if=boot.raw of=disk.raw bs=1M seek=1 conv=notrunc status=none
}

make_small() {
    mkdir -p root/{bin,dev,sbin}
    cp "$busybox" root/bin/
    install "$here/guest-init.sh" root/sbin/init
    echo 0 >root/boots
    head -c 1M /dev/urandom >root/payload
    (cd root && md5sum payload >payload.md5)
    # As text, because qcow2 stores a cluster that does not shrink uncompressed.
    head -c 12M /dev/urandom | base64 -w 0 >partition
    md5sum <partition >root/partition.md5

    truncate -s 80M disk.raw
    printf '1M,31M,e,*\n32M,16M,83\n64M,16M,83\n' | sfdisk -q disk.raw
    mkfs.ext4 -q -F -b 4096 -E offset=$((32 << 20)),nodiscard -d root disk.raw 16M
    dd if=partition of=disk.raw bs=1M seek=64 conv=notrunc status=none
    make_bootable
}

make_debian() {
    local version
    "$here/../boot/prepare.sh" "$tools/boot"
    "$here/../tests/nova/scripts/debian.sh" "$tools/boot" "$tools/debian" large
    version=$(cat "$here/image.sh" "$tools/debian/large.version" | sha256sum)
    [[ -f $tools/debian.version && $(<"$tools/debian.version") == "$version" ]] && return
    work=$(mktemp -d -p "$tools")
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    cp "$tools/debian/large.raw" disk.raw
    # The disk's fstab names an NVMe device.
    make_bootable fstab=no systemd.show_status=1
    qemu-img convert -c -f raw -O qcow2 disk.raw "$tools/debian.qcow2"
    echo "$version" >"$tools/debian.version"
}

if [[ $2 == debian ]]; then
    make_debian
else
    cd "$3"
    make_small
fi
