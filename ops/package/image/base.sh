#!/bin/bash
# Usage: base.sh TREE
#
# Installs the Debian packages of the container image into TREE, with their security updates, unless this version of
# the script has already done so. Needs root and mmdebstrap.
#
#   CEPH_SOURCES   an apt .sources file with a repository that has a newer librbd1 (docs/reference/containers.md)
set -euo pipefail

SUITE=bookworm
# qemu-utils converts images, librbd1 is for RBD stores, and gpgv verifies catalogs.
# kolla_start needs python3 and sudo. Kolla-Ansible 2026.2 sets TZ to the name of a zone in tzdata.
PACKAGES=ca-certificates,libgcc-s1,qemu-utils,librbd1,gpgv,python3,sudo,passwd,tzdata
# The ID of the user "glance" in the images of kolla, so that this image can take over its volumes.
USER_ID=42415

tree=$1
inputs=("$0")
options=()
if [[ -n ${CEPH_SOURCES:-} ]]; then
    inputs+=("$CEPH_SOURCES")
    # The file does not stay in the image, because its URL may have a password.
    # shellcheck disable=SC2016
    options+=(--setup-hook='cp "$CEPH_SOURCES" "$1/etc/apt/sources.list.d/ceph.sources"'
        --customize-hook='rm "$1/etc/apt/sources.list.d/ceph.sources"')
fi
recipe=$(cat "${inputs[@]}" | sha256sum)
cmp -s - "$tree.script" <<<"$recipe" && exit
rm -rf --one-file-system "$tree" "$tree.script"
mkdir -p "$(dirname "$tree")"
mmdebstrap --quiet --variant=essential --include="$PACKAGES" "${options[@]}" \
    --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' \
    --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-include=/usr/share/doc/*/copyright' \
    "$SUITE" "$tree"
if [[ -n ${CEPH_SOURCES:-} ]]; then
    # apt silently takes Debian's package if the repository has none for this architecture.
    version=$(dpkg-query --root="$tree" --show --showformat='${Version}' librbd1)
    version=${version#*:}
    case $version in 20.*) needed=20.2.4 ;; *) needed=19.2.6 ;; esac
    if dpkg --compare-versions "$version" lt "$needed"; then
        echo "$CEPH_SOURCES offers no librbd1 that reads aes256k keys: found $version, need $needed or later" >&2
        exit 1
    fi
fi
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
# Older Kolla-Ansible mounts the host's /etc/localtime. Through tzdata's link, that would replace the file for UTC.
rm -f "$tree/etc/localtime" "$tree/etc/timezone"
find "$tree/dev" -mindepth 1 -delete
find "$tree" -xdev -type f -perm /6000 ! -name sudo -exec chmod ug-s {} +
echo "$recipe" >"$tree.script"
