"""Hosts with systemd, SSH and Podman, each under systemd-nspawn on the bridge that run.sh has made."""

import functools
import os
import shutil
import subprocess
from pathlib import Path

import build
import machine
from rig.processes import spawn
from rig.waiting import Failure

HERE = Path(__file__).resolve().parent
TOOLS = Path(os.environ["DEPLOY_TOOLS"])
VENV = TOOLS / "venv"
STATE = Path("/srv")
# All hosts see this directory under the same path.
SHARED = STATE / "shared"
# The address of the tests themselves, and of the servers that they start.
VIP = "192.0.2.1"
GLANCE_IMAGE = "localhost/kolla/glance-api:test"
GLIMPSE_IMAGE = "localhost/glimpse:test"
# The same image under another tag, which Kolla takes for a new version.
NEXT_GLIMPSE_IMAGE = "localhost/glimpse:next"
GLIMPSE_ARCHIVE = STATE / "glimpse.oci.tar"

STORAGE_CONF = f"""
[storage]
driver = "overlay"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
options.additionalimagestores = ["{TOOLS}/images", "{SHARED}/images"]
"""
# The hosts have no cgroup controllers, and Podman's default limits can exceed those of the machine.
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
default_sysctls = []
pids_limit = 0
keyring = false
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
"""
# Podman needs to be in one of the host's own cgroups.
ENTER_CGROUP = ("sh", "-c", 'echo 0 >/sys/fs/cgroup/init.scope/cgroup.procs; exec env -i PATH="$PATH" "$@"', "sh")

# Python services start slowly, and each poll starts several processes.
until = functools.partial(machine.until, seconds=400, interval=1)


def run(script, code=0, prefix=()):
    """Runs a shell script. Returns its standard output, and also its standard error if `code` is not 0."""
    command = [*prefix, "bash", "-euo", "pipefail", "-c", script]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1800)
    if done.returncode != code:
        raise Failure(f"exit code {done.returncode} of {script}:\n{done.stdout[-6000:]}{done.stderr[-4000:]}")
    return (done.stdout + (done.stderr if code else "")).strip()


def start(name, script):
    """Starts a server, which ends with the namespace at the latest."""
    return spawn(["bash", "-ec", script], STATE / f"log/{name}.log")


def shared_podman(arguments):
    options = f"--root {SHARED}/images --runroot /run/images --storage-driver overlay --events-backend none"
    return run(f"unshare --mount podman {options} {arguments}")


def build_glimpse_image():
    """Builds the real image, without its documentation, and gives it to all hosts. Call it before they boot."""
    tree = STATE / "build/tree"
    shutil.copytree(build.HERE / "config", tree / "etc/glimpse")
    run(f'mkdir -p {tree}/usr/{{bin,lib,share/man}}; strip -o {tree}/usr/bin/glimpse "$GLIMPSE_BIN"')
    archive = build.build_image(build.Build("test", 1, "", tree.parent, TOOLS / "image-base", True), tree)
    image = shared_podman(f"pull --quiet oci-archive:{archive}")
    shared_podman(f"tag {image} {GLIMPSE_IMAGE} {NEXT_GLIMPSE_IMAGE}")
    archive.rename(GLIMPSE_ARCHIVE)
    shutil.rmtree(tree.parent)


@functools.cache
def ssh_key():
    run(f"ssh-keygen -q -t ed25519 -N '' -f {STATE}/ssh-key")
    run(f"sed 's/^/* /' {TOOLS}/host/etc/ssh/*.pub >{STATE}/known_hosts")
    return STATE / "ssh-key"


class Host:
    """Boots a host with the address 192.0.2.NUMBER on eth0. `options` are for systemd-nspawn."""

    def __init__(self, name, number, options=""):
        self.name = name
        self.options = options
        self.address = f"192.0.2.{number}"
        directory = STATE / name
        self.root = directory / "root"
        shared_podman("images")  # Creates the store if no image was built.
        run(f"""
            mkdir -p {directory}/{{upper,work,root,containers}} {STATE}/log/{name}/journal
            cd {directory}
            mount -t overlay -o lowerdir={TOOLS}/host,upperdir=upper,workdir=work overlay root
            rm -f root/etc/systemd/system/{{default,timers}}.target.wants/*
            systemd-id128 new >root/etc/machine-id
            ip netns add {name}
            ip link add {name} up master cloud type veth peer name eth0 netns {name}
            ip -netns {name} address add {self.address}/24 dev eth0
            ip -netns {name} link set eth0 up
            ip -netns {name} link set lo up
        """)
        self.write("/etc/hostname", name)
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {name}\n")
        self.write("/etc/resolv.conf", "")
        self.write("/etc/containers/storage.conf", STORAGE_CONF)
        self.write("/etc/containers/containers.conf", CONTAINERS_CONF)
        self.write("/root/.ssh/authorized_keys", ssh_key().with_suffix(".pub").read_text())
        self.boot()

    def boot(self):
        name = self.name
        boot = f"""
            for top in $DEPLOY_CGROUPS; do mkdir $top/$$; echo 0 >$top/$$/cgroup.procs; done
            export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
            exec nsenter --net=/run/netns/{name} systemd-nspawn --boot --machine={name} --directory={self.root} \
                --register=no --keep-unit --link-journal=no --resolv-conf=off --console=pipe \
                --capability=CAP_NET_ADMIN --system-call-filter='bpf @keyring' \
                --bind={TOOLS} --bind={SHARED} --bind={STATE}/{name}/containers:/var/lib/containers \
                --bind={STATE}/log/{name}:/var/log {self.options}
        """
        self.process = start(name, boot)
        find_init = f"pgrep -x systemd -P {self.process.pid}"
        until(f"{name} starts", lambda: run(find_init))
        self.init = run(find_init)
        until(f"{name} has booted", lambda: self.run("systemctl is-active multi-user.target"))

    def run(self, script, code=0):
        return run(script, code, ["nsenter", "--all", f"--target={self.init}", *ENTER_CGROUP])

    def write(self, path, text, mode=0o644):
        build.write(self.root / path.lstrip("/"), text, mode)

    def inventory_line(self):
        return (
            f"{self.name} ansible_host={self.address} ansible_private_key_file={ssh_key()} ansible_pipelining=true"
            f" ansible_python_interpreter={VENV}/bin/python"
            f" ansible_ssh_common_args='-F none -o UserKnownHostsFile={STATE}/known_hosts'"
        )
