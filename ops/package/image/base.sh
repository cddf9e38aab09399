#!/bin/bash
# Usage: base.sh TREE
#
# Installs the Debian packages of the container image into TREE, with their security updates, unless this version of
# the script has already done so. Needs root and mmdebstrap.
set -euo pipefail

SUITE=bookworm
# qemu-utils converts images, librbd1 is for RBD stores, and gpgv verifies catalogs.
# kolla_start needs python3 and sudo.
PACKAGES=ca-certificates,libgcc-s1,qemu-utils,librbd1,gpgv,python3,sudo,passwd
# The ID of the user "glance" in the images of kolla, so that this image can take over its volumes.
USER_ID=42415

tree=$1
cmp -s "$0" "$tree.script" && exit
rm -rf --one-file-system "$tree" "$tree.script"
mkdir -p "$(dirname "$tree")"
mmdebstrap --quiet --variant=essential --include="$PACKAGES" \
    --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' \
    --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-include=/usr/share/doc/*/copyright' \
    "$SUITE" "$tree"
chroot "$tree" groupadd --gid "$USER_ID" glimpse
chroot "$tree" useradd --uid "$USER_ID" --gid glimpse --home-dir /var/lib/glimpse --shell /usr/sbin/nologin glimpse
chroot "$tree" install -d -o glimpse -g glimpse -m 0700 /var/lib/glimpse
# Deployment tools name these as owners. "glance" has OpenStack-Helm's ID; kolla_set_configs reads it as "glimpse".
for user in glance:42424 kolla:42400 fluentd:42474; do
    chroot "$tree" groupadd --gid "${user#*:}" "${user%:*}"
    chroot "$tree" useradd --uid "${user#*:}" --gid "${user%:*}" --home-dir / --shell /usr/sbin/nologin "${user%:*}"
done
chroot "$tree" install -d -o glimpse -g glimpse /var/lib/glance
chroot "$tree" install -d /etc/glimpse /var/lib/kolla/config_files /var/log/kolla
# The container runtime provides these. The copies describe the build machine.
: >"$tree/etc/hostname"
: >"$tree/etc/resolv.conf"
find "$tree/dev" -mindepth 1 -delete
find "$tree" -xdev -type f -perm /6000 ! -name sudo -exec chmod ug-s {} +
cp "$0" "$tree.script"
