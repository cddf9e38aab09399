#!/bin/bash
# Usage: root.sh TREE
#
# Installs a minimal Debian with systemd into TREE, unless this version of the script has already done so. The packages
# that the test needs later are downloaded but not installed, because the test's machine has no network.
set -euo pipefail

tree=$1
cmp -s "$0" "$tree.script" && exit
rm -rf --one-file-system "$tree" "$tree.script"
mkdir -p "$(dirname "$tree")"
eatmydata debootstrap --variant=minbase --include=systemd,systemd-sysv bookworm "$tree" >"$tree.log" 2>&1 || {
    tail "$tree.log" >&2
    exit 1
}
echo 'APT::Install-Recommends "false";' >"$tree/etc/apt/apt.conf.d/no-recommends"
echo force-unsafe-io >"$tree/etc/dpkg/dpkg.cfg.d/unsafe-io"
apt=(apt-get -qq -y -o "Dir=$(realpath "$tree")" -o APT::Install-Recommends=false -o APT::Sandbox::User=root)
"${apt[@]}" clean
"${apt[@]}" update
"${apt[@]}" install --download-only ca-certificates procps qemu-utils rpm
cp "$0" "$tree.script"
