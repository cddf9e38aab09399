#!/bin/bash
# Usage: machine.sh control STATE
#        machine.sh HOST NUMBER
#
# Turns new namespaces into the controller or a compute host, and then keeps them alive. The namespaces of a compute
# host are made inside those of the controller. All machines see STATE as /srv.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
name=$1

# The mounts below must never reach the real machine.
if [[ $(ip -o link show up) ]]; then
    echo "$0 needs new namespaces: use run.sh" >&2
    exit 2
fi

bind() {
    mkdir -p "$1"
    mount --mkdir --bind "$1" "$2"
}

overlay() {
    mkdir -p "/srv/overlay$1"/{upper,work}
    mount -t overlay -o "lowerdir=$1,upperdir=/srv/overlay$1/upper,workdir=/srv/overlay$1/work" overlay "$1"
}

prepare_controller() {
    local user
    bind "$1" /srv
    bind /srv/log/control /var/log
    # servers/ceph.sh asks dpkg whether Ceph is installed.
    install -D -m 644 /var/lib/dpkg/status /srv/control/lib/dpkg/status
    bind /srv/control/lib /var/lib
    overlay /etc
    overlay /usr/sbin
    cp -R --no-preserve=mode "$here/etc/." /etc
    cp -Rn /srv/tools/venv/etc/{nova,cinder,glance} /etc
    install "$here/mount.nfs" /usr/sbin
    # Cinder's rootwrap searches only the system's directories.
    ln -sf /srv/tools/venv/bin/privsep-helper /usr/sbin
    install "$here"/{serve,no_network}.py /srv/bin
    for user in nova libvirt-qemu sshd; do
        id $user &>/dev/null || useradd --system --user-group $user
    done
    usermod --home /var/lib/nova --shell /bin/sh --password '*' nova
    ssh-keygen -q -t ed25519 -N '' -f /srv/ssh-key
    install -d -m 777 /srv/volumes
    install -d -o nova -g nova /var/lib/nova{,/locks}

    # Hide KVM behind a file that QEMU's user cannot open. Behind /dev/null, libvirt would probe QEMU for each call.
    install -m 0 /dev/null /run/no-kvm
    [[ ! -e /dev/kvm ]] || mount --bind /run/no-kvm /dev/kvm
    # libvirt would otherwise create cgroups that outlive the cloud.
    umount -R /sys/fs/cgroup

    ip link add management up address 02:00:00:00:00:01 type bridge
    ip link add images up address 02:00:00:00:00:02 type bridge
    ip address add 192.0.2.1/24 dev management
    ip address add 198.51.100.1/24 dev images
}

# connect NETWORK NUMBER PREFIX
connect() {
    ip link add "$1" up type veth peer name "$1$2" netns 1
    ip address add "$3.$2/24" dev "$1"
    nsenter --target 1 --net ip link set "$1$2" up master "$1"
}

prepare_compute_host() {
    local root=/srv/$name path
    mkdir -p "$root/etc" /run/sshd
    for path in /etc/{nova,glimpse,libvirt,hosts}; do
        cp -a "$path" "$root/etc"
        mount --bind "$root$path" "$path"
    done
    bind "$root/lib" /var/lib
    bind "$root/cache" /var/cache/libvirt
    bind "/srv/log/$name" /var/log
    mount -t sysfs sysfs /sys
    mount -t fusectl fusectl /sys/fs/fuse/connections
    install -d -o nova -g nova /var/lib/nova{,/instances,/.ssh} /var/lib/glimpse /run/volumes
    install -o nova -m 600 /srv/ssh-key /var/lib/nova/.ssh/id_ed25519

    # A compute host has no access to the databases.
    sed -i '/^connection = /d' /etc/nova/nova.conf
    mkdir -p /etc/nova/nova.conf.d
    printf '[DEFAULT]\nmy_ip = 192.0.2.%s\nconcurrency_backend = %s\n' "$1" "$name" >/etc/nova/nova.conf.d/host.conf
    echo "host_uuid = \"$(</proc/sys/kernel/random/uuid)\"" >>/etc/libvirt/libvirtd.conf
    sed 's/.* edge$/127.0.0.1 edge/' "$here/etc/hosts" >/etc/hosts
    connect management "$1" 192.0.2
    connect images "$1" 198.51.100
    # As under systemd. Otherwise QEMU's mount namespace would not follow the mounts of this one.
    mount --make-rshared /
}

hostname "$name"
ip link set lo up
mount -t tmpfs -o mode=755 tmpfs /run
if [[ $name == control ]]; then prepare_controller "$2"; else prepare_compute_host "$2"; fi
echo $$ >"/srv/run/$name.ready"
# The controller's process inherits all orphans. With SIGCHLD ignored, the kernel reaps them.
exec env --ignore-signal=CHLD sleep infinity
