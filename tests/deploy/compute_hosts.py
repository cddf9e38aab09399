"""Compute hosts for the edge's role. A guest is a qemu-nbd that has an instance's disk open with `cache=none`."""

import hashlib
import json
import random
import shlex
import uuid

from hosts import HERE, SHARED, STATE, VENV, VIP, Host, run, until

MIB = 1 << 20
UPSTREAM = f"http://{VIP}:9292"
INSTANCES = "/var/lib/nova/instances"
NOVA_ID = 42436
NOVA_CONF = "[DEFAULT]\nstate_path = /var/lib/nova\ntransport_url = rabbit://nova:hunter2@rabbit\n"
QEMU = SHARED / "qemu"
AS_NOVA = f"setpriv --reuid={NOVA_ID} --regid={NOVA_ID} --clear-groups env LD_LIBRARY_PATH={QEMU}"
STRANGER_ID = 54321
# Debian's libvirt-qemu.
QEMU_ID = 64055

# Like libvirt, this puts QEMU into a cgroup of its own, where it outlives the container.
START_GUEST = f"""
mkdir -p /sys/fs/cgroup/guests
echo 0 >/sys/fs/cgroup/guests/cgroup.procs
cd {INSTANCES}/$1
{AS_NOVA} {QEMU}/qemu-nbd --fork --persistent --cache=none --socket={SHARED}/guests/$1 $PWD/disk >log 2>&1 </dev/null
"""
# Resumes the guests at once after a reboot, with one attempt each.
START_LIBVIRT = f"""
mkdir /run/libvirt/resumed && for disk in {INSTANCES}/*/disk; do
    [ -e $disk ] && sh {QEMU}/start-guest $(basename $(dirname $disk))
done
exec sleep infinity
"""
# Kolla's start script changes the owner of all of Nova's files, and follows the links among them.
START_COMPUTE = f"""
set -e
id nova || useradd --uid {NOVA_ID} nova
mkdir -p {INSTANCES}/_base /etc/kolla
python3 {VENV}/share/kolla/docker/base/set_configs.py
touch /started
exec sleep infinity
"""
COMPUTE_CONFIG = {"command": "true", "permissions": [{"path": "/var/lib/nova", "owner": "nova:nova", "recurse": True}]}

# systemd-nspawn covers the boot ID for some processes only.
UNCOVER_BOOT_ID = """
[Unit]
Before=glimpse-mount.service
[Service]
Type=oneshot
ExecStart=sh -c 'while umount /proc/sys/kernel/random/boot_id; do :; done'
[Install]
WantedBy=multi-user.target
"""


def share_qemu():
    run(f"""
        chmod 755 {SHARED}
        install -d -m 1777 {QEMU} {SHARED}/guests
        cp /usr/bin/qemu-{{img,nbd}} {QEMU}
        ldd /usr/bin/qemu-{{img,nbd}} | awk '$2 == "=>" && $1 !~ /^lib[cm]\\.so/ {{print $3}}' |
            sort -u | xargs cp -t {QEMU}
    """)
    (QEMU / "start-guest").write_text(START_GUEST)


def run_playbook(path, variables, options="", code=0, environment=""):
    command = f"ansible-playbook -i {STATE}/inventory -e {shlex.quote(json.dumps(variables))} {options} {path}"
    return run(f"{environment} {command} 2>&1 | tee -a {STATE}/log/ansible.log", code)


class Image:
    """A public raw image of random data."""

    def __init__(self):
        self.data = random.randbytes(32 * MIB)
        self.file = SHARED / f"{uuid.uuid4()}.raw"
        self.file.write_bytes(self.data)
        options = f"--endpoint {UPSTREAM} --disk-format raw --visibility public -o json"
        self.id = json.loads(run(f'"$GLIMPSE_BIN" image upload {self.file} {options}'))["id"]
        self.entry = f"{INSTANCES}/_base/{hashlib.sha1(self.id.encode()).hexdigest()}"


class Guest:
    def __init__(self, host, image):
        self.name = str(uuid.uuid4())
        self.image = image
        self.offset = len(image.data)
        folder = f"{INSTANCES}/{self.name}"
        host.as_nova(f"mkdir {folder}; {QEMU}/qemu-img create -q -f qcow2 -F raw -b {image.entry} {folder}/disk")
        host.run(f"{host.IN_LIBVIRT} sh {QEMU}/start-guest {self.name}")

    def read(self):
        """Reads a chunk that it has not read before. Going backwards keeps the edge from reading ahead."""
        self.offset -= MIB
        source = f"driver=raw,offset={self.offset},size={MIB},file.driver=nbd,file.path={SHARED}/guests/{self.name}"
        run(f"timeout 120 qemu-img convert --image-opts {source} {STATE}/read")
        is_same = (STATE / "read").read_bytes() == self.image.data[self.offset :][:MIB]
        assert is_same, f"wrong data at {self.offset}"


class ComputeHost(Host):
    IN_COMPUTE = IN_LIBVIRT = ""

    def __init__(self, name, number):
        super().__init__(name, number, "--bind=/dev/fuse")
        self.guests = []
        self.write("/etc/systemd/system/uncover-boot-id.service", UNCOVER_BOOT_ID)
        self.run("systemctl enable --now uncover-boot-id")

    def as_nova(self, script):
        return self.run(f"{self.IN_COMPUTE} {AS_NOVA} sh -ec {shlex.quote(script)}")

    def can_read(self, user, path):
        """Returns whether a user of the host can read a file, which must exist."""
        as_user = f"setpriv --reuid={user} --regid={user} --clear-groups"
        return self.run(f"stat -L {path} >/dev/null; {as_user} head -c 1 {path} | wc -c || true") == "1"

    def boot_downloaded(self, image):
        self.as_nova(f"cp {image.file} {image.entry}")
        self.guests.append(Guest(self, image))

    def boot_lazily(self, image):
        until("the image is offered", lambda: self.as_nova(f"test -e {image.entry}; readlink {image.entry}"))
        self.guests.append(Guest(self, image))
        self.expect_guests_read()
        self.as_nova(f"test -L {image.entry}")

    def expect_guests_read(self):
        for guest in self.guests:
            guest.read()

    def main_pids(self):
        return self.run("systemctl show --value -p MainPID glimpse-mount glimpse-edge-nova").split()


class PackageHost(ComputeHost):
    def install_nova(self):
        self.write("/etc/nova/nova.conf", NOVA_CONF)
        self.run(f"useradd --uid {NOVA_ID} nova; install -d -o nova -g nova {INSTANCES}{{,/_base}}")


class KollaHost(ComputeHost):
    IN_COMPUTE = "podman exec nova_compute"
    IN_LIBVIRT = "podman exec nova_libvirt"

    def install_nova(self):
        self.write("/etc/kolla/nova-compute/nova.conf", NOVA_CONF, 0o660)
        self.write("/etc/kolla/nova-compute/config.json", json.dumps(COMPUTE_CONFIG))
        self.write("/etc/kolla/nova-compute/start.sh", START_COMPUTE)
        self.write("/etc/kolla/nova-libvirt/start.sh", START_LIBVIRT)
        shared = ["netns", "lock/nova", "libvirt", "nova", "openvswitch"]
        self.write("/etc/tmpfiles.d/kolla.conf", "".join(f"d /run/{name} 0755 root root\n" for name in shared))
        self.run("mkdir -p /lib/modules; systemd-tmpfiles --create kolla.conf")
        self.recreate_containers()

    def recreate_containers(self):
        sources = VENV / "share/kolla-ansible/ansible"
        variables = {
            "sources": str(sources),
            "kolla_container_engine": "podman",
            "default_extra_volumes": [f"{SHARED}:{SHARED}", f"{VENV}:{VENV}:ro"],
        }
        environment = f"ANSIBLE_LIBRARY={sources}/library ANSIBLE_MODULE_UTILS={sources}/module_utils"
        run_playbook(HERE / "nova_containers.yml", variables, environment=environment)
        until("nova_compute has started", lambda: self.as_nova("ls /started"))

    def container_starts(self):
        return self.run("podman inspect --format '{{.State.StartedAt}}' nova_compute nova_libvirt").splitlines()
