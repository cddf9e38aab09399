"""The cloud's machines and their processes. PID files let a later run take over a cloud that was kept."""

import contextlib
import hashlib
import json
import os
import re
import shlex
import signal
import subprocess
from functools import partial
from pathlib import Path
from string import Template

import psutil
from rig import waiting
from rig.ports import accepts
from rig.processes import spawn

HERE = Path(__file__).parent
STATE = Path("/srv")
CLOUDS = Path("/etc/glimpse/clouds.yaml")
# Keeps a lazy image incomplete, so that a whole scenario runs on the link.
STAY_LAZY = 'completion_delay = "1h"'
PUBLIC_ONLY = 'images = [{ mode = "lazy" }]'
SEED = 'images = [{ mode = "seed" }]'
SKIP = 'images = [{ mode = "skip" }]'

until = partial(waiting.until, seconds=180, interval=0.25)


def write_if_changed(path, text):
    is_changed = not path.exists() or path.read_text() != text
    if is_changed:
        path.write_text(text)
    return is_changed


class Machine:
    def __init__(self, name: str, services: dict[str, str]) -> None:
        self.name = name
        self.services = services

    def command(self, line):
        pid = (STATE / f"run/{self.name}.ready").read_text().strip()
        return ["nsenter", "--target", pid, "--mount", "--net", "--uts", *shlex.split(line)]

    def run(self, line: str, check: bool = True) -> str:
        done = subprocess.run(self.command(line), capture_output=True, text=True, timeout=600)
        assert done.returncode == 0 or not check, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    def log(self, service):
        return STATE / f"log/{self.name}/{service}.log"

    def pid_file(self, service: str) -> Path:
        return STATE / f"run/{self.name}-{service}.pid"

    def process(self, service):
        """Returns the service's process, or None if it is not running."""
        with contextlib.suppress(FileNotFoundError, psutil.NoSuchProcess):
            process = psutil.Process(int(self.pid_file(service).read_text()))
            if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
                return process
        return None

    def start(self, *services: str) -> None:
        """Starts those of the services that are not running."""
        for service in services:
            if not self.process(service):
                child = spawn(self.command(self.services[service]), self.log(service), start_new_session=True)
                self.pid_file(service).write_text(str(child.pid))

    def stop(self, service: str, how: int = signal.SIGKILL) -> None:
        if process := self.process(service):
            os.killpg(process.pid, how)
            until(f"{service} has exited", lambda: not self.process(service), interval=0.02)
        self.pid_file(service).unlink(missing_ok=True)

    def wait_for(self, service, is_ready):
        def check():
            assert self.process(service), f"{service} has exited:\n{self.log(service).read_text()[-3000:]}"
            return is_ready()

        until(f"{service} is ready on {self.name}", check, seconds=300, interval=0.1)

    def wait_for_port(self, service: str, port: int) -> None:
        self.wait_for(service, lambda: accepts(self.name, port))


AS_NOVA = "setpriv --reuid nova --regid nova --init-groups env HOME=/var/lib/nova"
SERVE = "python /srv/bin/serve.py"
CONTROL = Machine(
    "control",
    {
        "mariadb": "mariadbd --no-defaults --user=root --datadir=/srv/mariadb --socket=/run/mariadb.sock"
        " --skip-grant-tables --skip-name-resolve --innodb-flush-log-at-trx-commit=2",
        "rabbitmq": "/usr/lib/rabbitmq/bin/rabbitmq-server",
        "keystone": f"{SERVE} keystone.wsgi.api 5000",
        "placement": f"{SERVE} placement.wsgi.api 8778",
        "neutron": f"{SERVE} no_network 9696",
        "nova-api": f"{AS_NOVA} {SERVE} nova.wsgi.osapi_compute 8774",
        "nova-conductor": f"{AS_NOVA} nova-conductor",
        "nova-scheduler": f"{AS_NOVA} nova-scheduler",
        "cinder-api": "cinder-api",
        "cinder-scheduler": "cinder-scheduler",
        "cinder-volume": "cinder-volume",
        "node": "glimpse serve --config /etc/glimpse/node.toml",
        "glance": "uwsgi /etc/glance/uwsgi.ini",
    },
)
HOST_SERVICES = {
    "sshd": "/srv/tools/unpacked/usr/sbin/sshd -D -e",
    "virtlogd": "virtlogd",
    "libvirtd": "libvirtd --listen",
    "mount": "glimpse mount --nova --config /etc/glimpse/edge.toml",
    "edge": f"{AS_NOVA} glimpse serve --config /etc/glimpse/edge.toml",
    "nova-compute": f"{AS_NOVA} nova-compute --config-file /etc/nova/nova.conf --config-dir /etc/nova/nova.conf.d",
}


class Host(Machine):
    """A compute host, named after the concurrency backend of its nova-compute."""

    def __init__(self, name, number):
        super().__init__(name, HOST_SERVICES)
        self.number = number
        self.link = f"images{number}"
        self.root = STATE / name
        self.instances = self.root / "lib/nova/instances"

    def power_on(self):
        ready = STATE / f"run/{self.name}.ready"
        if not ready.exists():
            command = ["unshare", "--mount", "--net", "--uts", HERE / "machine.sh", self.name, str(self.number)]
            with (STATE / f"log/{self.name}.log").open("w") as log:
                subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
            until(f"{self.name} is on", ready.exists)
        self.start("sshd", "virtlogd", "libvirtd")
        self.wait_for_port("libvirtd", 16509)

    def configure(self, nova="", edge="", edge_nova=STAY_LAZY, credentials=CLOUDS, poll_interval="2s"):
        """Runs all services with these additions to nova.conf, [edge] and [edge.nova]. Restarts only what it must."""
        self.power_on()
        self.restore_link()
        if write_if_changed(self.root / "etc/nova/nova.conf.d/scenario.conf", nova):
            self.stop("nova-compute")
            self.stop("edge")
        # The default login could offer tenants' images too, but the scenarios leave those to Nova.
        if credentials == CLOUDS and "images =" not in edge_nova:
            edge_nova += f"\n{PUBLIC_ONLY}"
        template = Template((HERE / "etc/glimpse/edge.toml").read_text())
        text = template.substitute(edge=edge, edge_nova=edge_nova, credentials=credentials, poll_interval=poll_interval)
        if write_if_changed(self.root / "etc/glimpse/edge.toml", text):
            self.stop("edge")
        self.start_glimpse()
        self.start_nova()

    def start_nova(self):
        if not self.process("nova-compute"):
            log = self.log("nova-compute")
            start = log.stat().st_size if log.exists() else 0
            self.start("nova-compute")
            self.wait_for("nova-compute", lambda: b"Join ServiceGroup" in log.read_bytes()[start:])

    def start_glimpse(self):
        self.start("mount")
        self.wait_for("mount", self.view_device)
        self.start("edge")
        self.wait_for("edge", self.status)
        self.wait_for("edge", lambda: self.status()["nova"]["mounted"] and not self.is_offline())

    def stop_mount(self):
        """Unmounts the view. The process stays for as long as guests use its files."""
        if mount := self.process("mount"):
            mount.terminate()
            until("the view is unmounted", lambda: not self.view_device())
            self.pid_file("mount").unlink()

    def view_device(self):
        """Returns the minor device number of the mounted view, or None."""
        found = re.search(r" 0:(\d+) / /var/lib/nova/instances/.glimpse/view ", self.run("cat /proc/self/mountinfo"))
        return found and found[1]

    def status(self):
        """Returns the edge's status, or None while the edge is starting."""
        return json.loads(self.run("glimpse edge status -c /etc/glimpse/edge.toml -o json", check=False)).get("edge")

    def is_offline(self):
        return self.status()["offline_seconds"] is not None

    def image_state(self, image):
        return next((found["state"] for found in self.status()["nova"]["images"] if found["id"] == image), None)

    def wait_for_state(self, image, *states, seconds=90):
        what = f"{image} is {' or '.join(states)} on {self.name}"
        try:
            until(what, lambda: self.image_state(image) in states, seconds=seconds)
        except AssertionError as error:
            error.add_note(f"The edge reports: {self.status()['nova']}")
            raise

    def cache_entry(self, image):
        return self.instances / "_base" / hashlib.sha1(image.encode()).hexdigest()

    def waiting_reads(self):
        """Returns the number of requests that the mount has not answered."""
        return int(self.run(f"cat /sys/fs/fuse/connections/{self.view_device()}/waiting"))

    def limit_link(self, mbit):
        CONTROL.run(f"tc qdisc replace dev {self.link} root tbf rate {mbit}mbit burst {max(mbit, 16)}kb latency 20ms")

    def cut_link(self):
        """Drops all packets without an error to the sender."""
        CONTROL.run(f"ip link set {self.link} nomaster")

    def restore_link(self):
        CONTROL.run(f"ip link set {self.link} master images")
        CONTROL.run(f"tc qdisc replace dev {self.link} root pfifo")

    def link_bytes(self):
        counters = psutil.net_io_counters(pernic=True)[self.link]
        return counters.bytes_sent + counters.bytes_recv


THREADING = Host("threading", 11)
EVENTLET = Host("eventlet", 12)
