#!/bin/bash
# Usage: install.sh TOOLS
#
# Installs the cloud's programs, unless this version of the script already has. Needs root and Debian 12.
set -euo pipefail
umask 022
mkdir -p "$1"
tools=$(realpath "$1")
cmp -s "$0" "$tools/installed-by" && exit

apt=(apt-get -qq -o DPkg::Lock::Timeout=600 -o APT::Sandbox::User=root)
"${apt[@]}" update
# RUNLEVEL=1 keeps the packages from starting their services. The last two lines are QEMU's libraries.
DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 "${apt[@]}" install -y --no-install-recommends --no-remove --no-upgrade \
    mariadb-server rabbitmq-server libvirt-daemon libvirt-daemon-driver-qemu libvirt-clients libvirt-dev \
    qemu-utils fuse3 haproxy sudo iproute2 openssh-client rsync gcc pkg-config python3-dev python3-venv \
    debootstrap syslinux syslinux-common mtools dosfstools fdisk e2fsprogs libwrap0 \
    ceph-{mon,mgr,osd,common} python3-{rados,rbd} uuid-runtime curl \
    libaio1 libbpf1 libcapstone4 libfdt1 libibverbs1 libjpeg62-turbo libnuma1 libpixman-1-0 libpmem1 \
    libpng16-16 librdmacm1 libslirp0 liburing2 libvdeplug2 >"$tools/apt.log"

# Debian's Python, because the user nova must be able to run it.
/usr/bin/python3 -m venv "$tools/venv"
"$tools/venv/bin/pip" install -q uv
"$tools/venv/bin/uv" pip install -q --no-cache --python "$tools/venv/bin/python" \
    nova==34.0.0 keystone==30.0.0 openstack-placement==16.0.0 cinder==29.0.0 glance==33.0.0 glance_store==5.7.0 \
    tempest==47.0.0 openstacksdk==4.26.0 python-openstackclient==10.5.0 \
    pytest==9.2.0 libvirt-python pymysql cheroot uwsgi setuptools
# Ceph's bindings are not on PyPI.
ln -sf /usr/lib/python3/dist-packages/{rados,rbd}.*.so "$tools"/venv/lib/python3*/site-packages
# The user nova cannot save bytecode, and would compile these at each start.
"$tools/venv/bin/python" -W ignore -c 'import eventlet, nova.objects; nova.objects.register_all()
import nova.compute.manager, nova.virt.libvirt.driver, oslo_privsep.daemon, libvirt'

# These are only unpacked. Installing QEMU would remove a qemu-utils of another version, and the machine should get
# neither a kernel nor an SSH server.
linux=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/ *Depends: //p')
# QEMU and qemu-img load the RBD driver of qemu-block-extra only if it has their version.
qemu=$(apt-cache policy qemu-system-x86 | sed -n 's/ *Candidate: //p')
rm -rf "$tools/packages" "$tools/unpacked"
mkdir "$tools/packages"
(cd "$tools/packages" &&
    "${apt[@]}" download qemu-system-{x86,common,data} qemu-{block-extra,utils}="$qemu" \
        seabios openssh-server busybox-static "$linux")
for package in "$tools"/packages/*.deb; do dpkg-deb -x "$package" "$tools/unpacked"; done
rm -r "$tools/packages"

cp "$0" "$tools/installed-by"
