#!/bin/bash
# Usage: disks.sh DIRECTORY
#
# Builds two stock Debian 12 compute hosts in DIRECTORY, unless this version of the script has already done so.
#
#   apparmor.raw, selinux.raw  their root file systems
#   linux, initrd              Debian's kernel, which both boot
#   key                        the SSH key of their user root
#   forbidding.policy          Debian's SELinux policy with a local module that keeps guests from the mount
#
# Needs root and the packages debootstrap, eatmydata, e2fsprogs and openssh-client.
set -euo pipefail
PATH=$PATH:/usr/sbin

directory=$(realpath -m "$1")
tree=$directory/tree
recipe=$(sha256sum <"$0")

in_tree() {
    unshare --mount --pid --fork --root="$tree" --mount-proc "$@"
}

# Packages are downloaded from outside the tree, which has neither this machine's resolver nor its settings for apt.
install_packages() {
    local apt=(apt-get -qq -y -o "Dir=$tree" -o APT::Sandbox::User=root --no-install-recommends)
    "${apt[@]}" update
    "${apt[@]}" install --download-only "$@"
    DEBIAN_FRONTEND=noninteractive in_tree apt-get -qq -y --no-install-recommends --no-download install "$@"
    "${apt[@]}" clean
}

install_debian() {
    eatmydata debootstrap --variant=minbase bookworm "$tree"
    echo force-unsafe-io >"$tree/etc/dpkg/dpkg.cfg.d/unsafe-io"
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$tree/usr/sbin/policy-rc.d"

    # A small initial RAM disk saves most of a minute under emulation.
    mkdir -p "$tree/etc/initramfs-tools/conf.d" "$tree/usr/share/initramfs-tools/modules.d"
    echo MODULES=list >"$tree/etc/initramfs-tools/conf.d/small"
    printf '%s\n' virtio_pci virtio_blk ext4 crc32c_generic >"$tree/usr/share/initramfs-tools/modules.d/disk"

    install_packages linux-image-amd64 initramfs-tools systemd-sysv udev dbus apparmor auditd openssh-server \
        libvirt-daemon-system libvirt-clients python3-libvirt qemu-system-x86 qemu-utils ca-certificates procps iproute2
    cp "$tree"/boot/vmlinuz-* "$directory/linux"
    cp "$tree"/boot/initrd.img-* "$directory/initrd"
}

configure() {
    echo compute >"$tree/etc/hostname"
    echo '127.0.0.1 localhost compute' >"$tree/etc/hosts"
    : >"$tree/etc/resolv.conf"
    printf '%s\n' '[Match]' 'Name=e*' '[Network]' Address=10.0.2.15/24 LinkLocalAddressing=no \
        >"$tree/etc/systemd/network/wired.network"
    ssh-keygen -q -t ed25519 -N '' -C '' -f "$directory/key"
    install -d -m 0700 "$tree/root/.ssh"
    mv "$directory/key.pub" "$tree/root/.ssh/authorized_keys"

    in_tree systemctl enable systemd-networkd.service
    in_tree systemctl mask {apt-daily,apt-daily-upgrade,dpkg-db-backup,e2scrub_all,fstrim,logrotate}.timer \
        e2scrub_reap.service serial-getty@ttyS0.service getty.target systemd-networkd-wait-online.service
}

# The user, directories and file that Nova's packages create.
add_nova() {
    in_tree useradd --system --user-group --groups libvirt --home-dir /var/lib/nova nova
    in_tree install -d -o nova -g nova /var/lib/nova /var/lib/nova/instances
    in_tree install -d -g nova -m 0750 /etc/nova
    echo '[DEFAULT]' >"$tree/etc/nova/nova.conf"
}

add_selinux() {
    install_packages selinux-basics selinux-policy-default
    sed -i 's/^SELINUX=.*/SELINUX=enforcing/' "$tree/etc/selinux/config"
}

make_disk() {
    local policy=$1
    mv "$tree/usr/sbin/policy-rc.d" "$directory/"
    # A first boot would take many minutes to label the files.
    if [[ $policy = selinux ]]; then
        in_tree setfiles -F /etc/selinux/default/contexts/files/file_contexts /
    fi
    mke2fs -q -t ext4 -d "$tree" "$directory/$policy.raw" 8G
    mv "$directory/policy-rc.d" "$tree/usr/sbin/"
}

# A module cannot remove a permission, but it can constrain one. Compiling this in the host would take many minutes.
compile_forbidding_policy() {
    echo '(constrain (lnk_file (read)) (not (and (eq t1 svirt_t) (eq t2 virt_content_t))))' >"$tree/no_links.cil"
    in_tree semodule --noreload --install /no_links.cil
    cp "$tree"/etc/selinux/default/policy/policy.* "$directory/forbidding.policy"
}

mkdir -p "$directory"
exec 9>"$directory/lock"
flock 9
cmp -s - "$directory/recipe" <<<"$recipe" && exit

echo "Building the hosts' disks. The log is $directory/log." >&2
rm -rf --one-file-system "$tree" "$directory"/{recipe,key,*.raw}
trap 'tail "$directory/log" >&3' ERR
set -E
exec 3>&2 >"$directory/log" 2>&1

install_debian
configure
add_nova
make_disk apparmor
add_selinux
make_disk selinux
compile_forbidding_policy

rm -rf --one-file-system "$tree"
echo "$recipe" >"$directory/recipe"
