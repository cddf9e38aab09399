#!/bin/bash
# Usage: debian.sh TOOLS FOLDER small|large
#
# Makes disks with a real Debian root file system in FOLDER, unless they are up to date. Needs root and debootstrap.
# TOOLS is the directory that tests/boot/prepare.sh has made. It provides the kernel and the boot loader.
#
#   small   FOLDER/small.raw: a minimal Debian with systemd. Start it with boot.sh.
#   large   FOLDER/large.raw: the same system with the files of more packages, at least 1 GiB of data in all.
set -euo pipefail

SUITE=bookworm
LARGE_PACKAGES=(build-essential default-jdk-headless git golang-go python3 vim)
FIRST_PARTITION_MIB=1
ROOT_PARTITION_MIB=32

if [[ $# != 3 || ! $3 =~ ^(small|large)$ ]]; then
    echo "usage: $0 TOOLS FOLDER small|large" >&2
    exit 2
fi
scripts=$(dirname "$(realpath "$0")")
tools=$(realpath "$1")
variant=$3
mkdir -p "$2"
cd "$2"

# Installs Debian into trees/$1 unless it is there. The other arguments are options for debootstrap.
bootstrap() {
    local tree=trees/$1 options=(--variant=minbase "${@:2}" "$SUITE")
    [[ -f $tree.options && $(<"$tree.options") == "${options[*]}" ]] && return
    rm -rf --one-file-system "$tree" "$tree.options"
    mkdir -p trees packages/partial
    debootstrap --cache-dir="$PWD/packages" "${options[@]}" "$tree" >debootstrap.log || {
        tail debootstrap.log >&2
        exit 1
    }
    # Published images contain neither packages nor package lists.
    rm -f "$tree"/var/cache/apt/archives/*.deb "$tree"/var/lib/apt/lists/*_*
    echo "${options[*]}" >"$tree.options"
}

# Creates the tree `root`: Debian with systemd, and guest.sh as the first process.
make_root() {
    bootstrap systemd --include=systemd,systemd-sysv,udev,dbus
    rm -rf root
    cp -a trees/systemd root
    install "$scripts/guest.sh" root/usr/local/sbin/guest
    echo debian >root/etc/hostname
    echo '/dev/nvme0n1p2 / ext4 defaults 0 0' >root/etc/fstab
    # A login prompt would hang up the console while the ready line is written.
    ln -s /dev/null root/etc/systemd/system/serial-getty@ttyS0.service
    cat >root/etc/systemd/system/ready.service <<'END'
[Unit]
Requires=multi-user.target
After=multi-user.target

[Service]
ExecStart=/usr/local/sbin/guest ready
StandardOutput=tty
END
}

# Adds the files of LARGE_PACKAGES and their dependencies to `root`. No boot runs them, so they are not configured.
add_packages() {
    mkdir -p large-packages/partial
    apt-get -qq update
    apt-get -qq -y install --download-only --no-install-recommends -o APT::Sandbox::User=root -o Debug::NoLocking=1 \
        -o Dir::State::status="$PWD/root/var/lib/dpkg/status" -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= \
        -o Dir::Cache::archives="$PWD/large-packages" "${LARGE_PACKAGES[@]}"
    for package in large-packages/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | chroot root tar -x --skip-old-files
    done
    rm -r large-packages
    if (($(du -sm --apparent-size root | cut -f1) <= 1024)); then
        echo "the large disk has less than 1 GiB of data: add to LARGE_PACKAGES in $0" >&2
        exit 1
    fi
}

# Writes the disk $1: the boot loader and the kernel on its first partition, and the tree `root` on the second.
make_disk() {
    local disk=$1 run=$tools/run boot_mib=$((ROOT_PARTITION_MIB - FIRST_PARTITION_MIB)) root_mib
    root_mib=$(($(du -sm root | cut -f1) * 5 / 4 + 16))
    # The kernel has ext4 and NVMe built in. The NVMe timeout is lifted because a cloud's virtio disks have none.
    cat >syslinux.cfg <<'END'
DEFAULT linux
LABEL linux
LINUX linux
END
    echo APPEND root=/dev/nvme0n1p2 ro rootwait init=/usr/local/sbin/guest nvme_core.io_timeout=86400 \
        console=ttyS0 quiet panic=-1 no_timer_check nokaslr mitigations=off cryptomgr.notests >>syslinux.cfg

    rm -f "$disk" boot.raw
    truncate -s $((ROOT_PARTITION_MIB + root_mib))M "$disk"
    printf '%sM,%sM,e,*\n%sM,,83\n' $FIRST_PARTITION_MIB $boot_mib $ROOT_PARTITION_MIB | "$run" sfdisk -q "$disk"
    dd if="$tools/unpacked/usr/lib/syslinux/mbr/mbr.bin" of="$disk" conv=notrunc status=none
    "$run" mkfs.fat -C -F 16 -h $((FIRST_PARTITION_MIB * 2048)) boot.raw $((boot_mib * 1024)) >/dev/null
    "$run" syslinux --install boot.raw
    "$run" mcopy -i boot.raw "$tools"/unpacked/boot/vmlinuz-* ::linux
    "$run" mcopy -i boot.raw syslinux.cfg ::
    dd if=boot.raw of="$disk" bs=1M seek=$FIRST_PARTITION_MIB conv=notrunc,sparse status=none
    "$run" mke2fs -q -F -t ext4 -T default -b 4096 -E offset=$((ROOT_PARTITION_MIB << 20)),nodiscard \
        -d root "$disk" ${root_mib}M
    rm -r root boot.raw syslinux.cfg
}

# Several runs may share FOLDER.
exec 9>lock
flock 9
version=$(cat "$scripts/debian.sh" "$scripts/guest.sh" "$tools/prepared-by" | sha256sum)
[[ -f $variant.version && $(<"$variant.version") == "$version" ]] && exit
rm -f "$variant.version"
make_root
[[ $variant == small ]] || add_packages
make_disk "$variant.raw"
echo "$version" >"$variant.version"
