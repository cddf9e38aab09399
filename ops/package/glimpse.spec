# build.py replaces the names between @ signs, and passes the finished file tree as the macro "tree".

# The binary is already stripped, and the manual pages are already compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: glimpse
Version: @VERSION@
Release: @REVISION@
Summary: OpenStack Image API v2 service and edge cache
License: Apache-2.0
Packager: @MAINTAINER@
Requires: ca-certificates
Requires: /usr/bin/kill
Requires(pre): /usr/sbin/useradd /usr/sbin/groupadd
Recommends: qemu-img
Recommends: gnupg2
Suggests: librbd1
Suggests: fuse3
Provides: user(glimpse) group(glimpse)

%description
Glimpse serves the OpenStack Image API v2 from a single node or a replicated
cluster, with images in files, Ceph RBD, S3 or Swift. As an edge, it caches
the images of another Image API on a compute host or at a remote site.

%install
cp -a "%{tree}/." "%{buildroot}"

%pre
getent group glimpse >/dev/null || groupadd --system glimpse
getent passwd glimpse >/dev/null ||
    useradd --system --gid glimpse --home-dir /var/lib/glimpse --shell /usr/sbin/nologin glimpse

# No service is started or enabled, because a node that has run alone can no longer join a cluster.
%post
[ -e /var/lib/glimpse ] || install -d -o glimpse -g glimpse -m 0700 /var/lib/glimpse
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :
# In an upgrade, it is the old package that restarts the units, after this script and a reload. Until the end of the
# transaction, a drop-in makes systemd refuse that for a unit whose check fails.
if [ "$1" -gt 1 ] && [ -d /run/systemd/system ]; then
    for unit in glimpse.service glimpse-edge.service glimpse-edge-nova.service; do
        if sh /usr/share/glimpse/check-unit.sh "$unit"; then
            if [ "$unit" != glimpse.service ] && systemctl --quiet is-active "$unit"; then
                sh /usr/share/glimpse/restart-mount.sh || :
            fi
            continue
        fi
        mkdir -p "/run/systemd/system/$unit.d"
        printf '[Unit]\nRefuseManualStop=yes\n' >"/run/systemd/system/$unit.d/failed-check.conf"
    done
fi

%posttrans
if [ -d /run/systemd/system ]; then
    rm -f /run/systemd/system/glimpse*.service.d/failed-check.conf
    systemctl daemon-reload || :
fi

%preun
[ "$1" != 0 ] || sh /usr/share/glimpse/leave-nova.sh || exit 1
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now glimpse-catalog.timer glimpse-catalog.service || :
    systemctl disable --now glimpse.service glimpse-edge.service glimpse-edge-nova.service glimpse-mount.service || :
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    [ "$1" = 0 ] || systemctl try-restart glimpse.service glimpse-edge.service glimpse-edge-nova.service || :
fi

%files
%dir /etc/glimpse
%config(noreplace) %attr(0640, root, glimpse) /etc/glimpse/*.toml
/usr/bin/glimpse
/usr/bin/glimpse-bench
/usr/lib/systemd/system/*.service
/usr/lib/systemd/system/*.timer
/usr/share/glimpse
/usr/share/bash-completion/completions/glimpse*
/usr/share/fish/vendor_completions.d/glimpse*.fish
/usr/share/zsh/site-functions/_glimpse*
%doc /usr/share/man/man1/*
%license /usr/share/licenses/glimpse
