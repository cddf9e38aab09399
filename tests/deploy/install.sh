#!/bin/bash
# Usage: install.sh TOOLS
#
# Installs the programs, the hosts' file tree and the substitutes for Kolla's images. Needs root and Debian 12.
# shellcheck disable=SC2317 # `once` calls the functions.
set -euo pipefail
umask 022
mkdir -p "$1"
tools=$(realpath "$1")
venv=$tools/venv
kolla=$venv/share/kolla/docker
export DEBIAN_FRONTEND=noninteractive

install_packages() {
    local apt=(apt-get -qq -o DPkg::Lock::Timeout=600)
    "${apt[@]}" update
    # RUNLEVEL=1 keeps the packages from starting their services.
    RUNLEVEL=1 "${apt[@]}" install -y --no-install-recommends --no-remove --no-upgrade \
        binutils ceph-common ceph-mon ceph-osd curl docker-registry haproxy iproute2 jq mariadb-server memcached \
        mmdebstrap openssh-client openssl podman procps python3-venv qemu-utils runc skopeo systemd-container umoci \
        uuid-runtime
}

install_host() {
    rm -rf --one-file-system "$tools/host"
    mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --include=systemd-sysv,dbus,openssh-server,sudo,iproute2,procps,podman,runc,python3-dbus,tzdata,fuse3 \
        --include=ca-certificates,curl,dumb-init,python3-rados,python3-rbd,uwsgi-core,uwsgi-plugin-python3 \
        bookworm "$tools/host"
}

# The hosts and the containers use this environment too, and add Debian's modules for D-Bus and Ceph.
# This Ansible's OpenStack modules fail with openstacksdk 4.26.
install_python() {
    /usr/bin/python3 -m venv --system-site-packages "$venv"
    "$venv/bin/pip" install -q uv
    "$venv/bin/uv" pip install -q --python "$venv/bin/python" \
        kolla-ansible==22.2.0 kolla==22.2.0 ansible==12.3.0 ansible-runner podman==5.8.0 openstacksdk==4.11.0 \
        keystone==30.0.0 glance==33.0.0 glance_store==5.7.0 tempest==47.0.0 pytest==9.2.0 \
        cheroot os-brick oslo.rootwrap pymysql python-cinderclient python-memcached setuptools
    # Containers cannot save bytecode.
    "$venv/bin/python" -W ignore -m compileall -q -x '/(tests|ansible_collections|ansible_test|tempest)/' "$venv/lib"
}

# Mitogen halves the time of a playbook. It does not find the modules that Kolla imports inside functions by itself.
install_mitogen() {
    "$venv/bin/uv" pip install -q --python "$venv/bin/python" mitogen==0.3.54
    cp "$venv"/share/kolla-ansible/ansible/module_utils/kolla_*.py "$venv"/lib/python3*/site-packages/ansible/module_utils
}

# The last version for each OpenStack release from 2024.1 on. Only their templates, defaults and filters are used.
install_kolla_releases() {
    local version
    rm -rf "$tools/kolla-releases"
    for version in 18.8.0 19.8.0 20.6.0 21.3.0 22.2.0; do
        "$venv/bin/uv" pip install -q --python "$venv/bin/python" --no-deps --target "$tools/kolla-releases/$version" \
            "kolla-ansible==$version"
    done
}

# Kolla's images cannot be pulled here. These have its start scripts and users, and the programs from PyPI.
install_images() {
    local podman=(podman --root "$tools/images" --runroot "$tools/images.run" --storage-driver overlay --events-backend none)
    local container root name
    rm -rf --one-file-system "$tools"/images{,.run}
    tar -C "$tools/host" -cf "$tools/host.tar" .
    "${podman[@]}" import --quiet "$tools/host.tar" localhost/debian
    rm "$tools/host.tar"

    for name in glance-api:glance kolla-toolbox:ansible; do
        container=$("${podman[@]}" create --network none localhost/debian kolla_start)
        root=$("${podman[@]}" mount "$container")
        chroot "$root" sh -ec 'groupadd -g 42400 kolla
            useradd -u 42415 -G kolla -md /var/lib/glance glance
            useradd -u 42401 -G kolla -md /var/lib/ansible ansible
            install -d -g kolla -m 2775 /var/log/kolla'
        install -m 440 "$kolla/base/sudoers" "$root/etc"
        (
            cd "$root/usr/local/bin"
            install "$kolla/base/healthcheck_curl" .
            for script in set_configs.py start.sh copy_cacerts.sh install_projects.sh; do
                install "$kolla/base/$script" "kolla_${script%.*}"
            done
            sed -i '1c#!/usr/bin/python3' kolla_set_configs
            if [[ $name == glance-api:* ]]; then
                install "$kolla/glance/glance-base/extend_start.sh" kolla_extend_start
                install "$kolla/glance/glance-api/extend_start.sh" kolla_glance_extend_start
                cp -R "$venv/etc/glance" "$root/etc"
            else
                install "$kolla/kolla-toolbox/extend_start.sh" kolla_extend_start
                install "$kolla/kolla-toolbox/kolla_toolbox.sh" kolla_toolbox
                ln -s "$venv" "$root/opt/ansible"
            fi
        )
        # Glance forwards an import to the host that staged it. Python's own CA bundle lacks the CA of backend TLS.
        "${podman[@]}" commit --quiet --change "USER ${name#*:}" --change "LABEL name=${name%:*}" \
            --change 'ENTRYPOINT ["dumb-init", "--single-child", "--"]' \
            --change "ENV PATH=$venv/bin:/usr/local/bin:/usr/sbin:/usr/bin" --change 'ENV LANG=C.UTF-8' \
            --change "ENV UWSGI_VIRTUALENV=$venv" --change 'ENV UWSGI_PLUGINS=http' \
            --change 'ENV REQUESTS_CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt' \
            "$container" "localhost/kolla/${name%:*}:test"
        "${podman[@]}" rm --force "$container"
    done
}

# once STEP [INPUT...]: runs the function STEP, unless it has run with the same text of all these functions.
once() {
    declare -f "$@" | cmp -s - "$tools/$1.done" && return
    rm -f "$tools/$1.done"
    "$1" >"$tools/$1.log"
    declare -f "$@" >"$tools/$1.done"
}

exec 9>"$tools/lock"
flock 9
once install_packages
once install_host
once install_python
once install_mitogen install_python
once install_kolla_releases
once install_images install_host install_python
