#!/bin/bash
# Usage: image.sh TOOLS small FOLDER    writes disk.raw, with busybox and new random data, and its kernel and ramdisk
#        image.sh TOOLS debian          writes TOOLS/debian.qcow2, unless it is up to date
#        image.sh TOOLS ext4|xfs        then writes TOOLS/debian-ext4.qcow2 or debian-xfs.qcow2, a disk of 500 GiB
#
# Makes disks that boot from virtio, which is what Nova gives a guest. TOOLS is the directory of install.sh.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
tools=$(realpath "$1")
busybox=$tools/unpacked/bin/busybox
file_system=ext4

make_ramdisk() {
    local number=10 module
    mkdir -p initrd/{bin,dev,modules,root}
    cp "$busybox" initrd/bin/
    for module in virtio_ring virtio virtio_pci_{modern,legacy}_dev virtio_pci virtio_blk; do
        cp "$tools"/unpacked/lib/modules/*/kernel/drivers/*/"$module.ko" "initrd/modules/$((number++)).ko"
    done
    if [[ $file_system == xfs ]]; then
        cp "$tools"/unpacked/lib/modules/*/kernel/{lib/libcrc32c,fs/xfs/xfs}.ko initrd/modules/
    fi
    install /dev/stdin initrd/init <<END
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do insmod "\$module"; done
until [ -b /dev/vda2 ]; do sleep 0.1; done
mount -t $file_system /dev/vda2 /root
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

# Usage: make_qcow2 NAME COMMAND
# Writes TOOLS/NAME.qcow2 from the disk.raw that the command makes, unless it is up to date.
make_qcow2() {
    local version
    version=$(cat "$here/image.sh" "$tools/debian/large.version" | sha256sum)
    [[ -f $tools/$1.version && $(<"$tools/$1.version") == "$version" ]] && return
    work=$(mktemp -d -p "$tools")
    trap 'umount -q "$work"/{old,new} || :; rm -rf --one-file-system "$work"' EXIT
    cd "$work"
    mkdir old new
    "${@:2}"
    # The disk's fstab names an NVMe device.
    make_bootable fstab=no systemd.show_status=1
    qemu-img convert -c -f raw -O qcow2 disk.raw "$tools/$1.qcow2"
    echo "$version" >"$tools/$1.version"
}

# Writes a disk of 500 GiB with Debian, and with further copies of its /usr until the files have 6 GiB.
make_large_disk() {
    local device copy=0
    truncate -s 500G disk.raw
    printf '1M,31M,e,*\n32M,,83\n' | sfdisk -q disk.raw
    device=$(losetup --find --show --offset 32M disk.raw)
    case $file_system in
    # Otherwise the kernel would write 8 GiB of empty inode tables, here and in each guest.
    ext4) mkfs.ext4 -q -E assume_storage_prezeroed=1 "$device" ;;
    xfs) mkfs.xfs -q "$device" ;;
    esac
    mount "$device" new
    # The device stays until it is unmounted.
    losetup --detach "$device"

    mount -o loop,ro,offset=32M "$tools/debian/large.raw" old
    cp -a old/. new
    while (($(du -sm --apparent-size new | cut -f1) <= 6 * 1024)); do
        cp -a old/usr "new/copy-$((++copy))"
    done
    umount old new
}

case $2 in
debian)
    "$here/../boot/prepare.sh" "$tools/boot"
    "$here/../tests/nova/scripts/debian.sh" "$tools/boot" "$tools/debian" large
    make_qcow2 debian cp "$tools/debian/large.raw" disk.raw
    ;;
ext4 | xfs)
    file_system=$2
    make_qcow2 "debian-$2" make_large_disk
    ;;
small)
    cd "$3"
    make_small
    ;;
esac
