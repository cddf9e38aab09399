"""Three nodes behind the guide's HAProxy. Each has its own link, two disks and control groups."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import prometheus
from lab import ROOT, Lab, until
from rig import mariadb
from rig.web import Response, mock, request

BALANCER = "10.0.0.10"
LINK = "root tbf rate 100mbit burst 256k latency 20ms"
PASSWORD = "correct"
CGROUPS = Path("/sys/fs/cgroup")
IS_CGROUP_V2 = (CGROUPS / "cgroup.controllers").exists()


def shell(script: str) -> str:
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True)
    if done.returncode != 0:
        raise OSError(f"{script}: {done.stderr}")
    return done.stdout


def guide_block(language: str) -> str:
    section = (ROOT / "docs/openstack.md").read_text().partition("## Add a load balancer")[2]
    return section.partition(f"```{language}\n")[2].partition("```")[0]


class Keystone:
    """Accepts one password, and every token as an admin's."""

    refusals = 0

    @classmethod
    def respond(cls, request: Any) -> Response:
        status = 200
        if request.command == "POST":
            status = 201 if PASSWORD.encode() in request.body else 401
            cls.refusals += status == 401
        who = {"id": "a" * 32, "name": "admin", "domain": {"id": "default"}}
        roles = [{"name": name} for name in ("admin", "member", "reader")]
        token = {"expires_at": "2999-01-01T00:00:00.000000Z", "user": who, "project": who, "roles": roles}
        return status, {"X-Subject-Token": "token"}, {"token": token}


class Member:
    def __init__(self, lab: Lab, number: int, settings: str) -> None:
        self.lab, self.name, self.address = lab, f"node-{number}", f"10.0.0.{number}"
        self.disks = {kind: self.create_disk(kind) for kind in ("store", "registry")}
        self.password = lab.write(f"{self.name}.password", PASSWORD)
        self.config = lab.write(f"{self.name}.toml", settings.replace("$NAME", self.name) + self.settings())

        # Unlike `ip netns exec`, nsenter keeps the mounts, so the node sees a remount and its control groups.
        namespace = lab.write(f"{self.name}.net", "")
        self.enter = f"nsenter --net={namespace}"
        shell(f"""
            unshare --net={namespace} ip link add eth0 type veth peer name {self.name} netns 1
            ip link set {self.name} master hub up
            tc qdisc add dev {self.name} {LINK}
            {self.enter} ip link set lo up
            {self.enter} ip address add {self.address}/24 dev eth0
            {self.enter} ip link set eth0 up
            {self.enter} tc qdisc add dev eth0 {LINK}
        """)

    def create_disk(self, kind: str) -> Path:
        path = self.lab.directory / f"{self.name}-{kind}"
        shell(f"""
            mkdir {path}
            truncate --size=6G {path}.disk
            mkfs.ext4 -q -m 0 -E lazy_journal_init=1 {path}.disk
            mount -o loop,noinit_itable {path}.disk {path}
        """)
        return path

    def settings(self) -> str:
        return f"""
            node = {{name = "{self.name}", data_dir = "{self.disks["registry"]}/data"}}
            stores = [{{name = "local", type = "file", path = "{self.disks["store"]}/images"}}]
            admin.listen = "{self.address}:9295"
            cluster.listen = "{self.address}:9393"
            cache = {{size = "64MiB", pinned_size = "8MiB", memory = "16MiB"}}
            log.access = false
            auth.mode = "keystone"
            auth.keystone = {{auth_url = "http://{BALANCER}:5000/v3", password_file = "{self.password}"}}
            workers.snapshotter = {{schedule = "@daily", directory = "{self.lab.directory}/snapshots"}}
            {guide_block("toml").replace("10.0.0.1", self.address).replace("/etc/glimpse", str(self.lab.directory))}
        """

    def glimpse(self, arguments: str) -> Any:
        """Runs a command on this member, and returns its JSON output whatever the exit code."""
        command = f"{self.enter} {self.lab.binary} {arguments} --config {self.config} --output json"
        done = subprocess.run(command.split(), capture_output=True, text=True, timeout=60)
        if not done.stdout:
            raise OSError(f"glimpse {arguments}: {done.stderr}")
        return json.loads(done.stdout)

    def findings(self, checks: str) -> list[str]:
        found = []
        for name, result in self.glimpse(f"doctor {checks} --timeout 20s")["checks"].items():
            found += [f"{name}: {result['error']}"] if "error" in result else []
            # The share of failed requests describes the last minutes, so it outlasts its cause.
            current = [finding for finding in result.get("findings", []) if finding["code"] != "server_errors"]
            found += [f"{finding['subject']} {finding['wrong']}" for finding in current]
        return found

    def start(self) -> None:
        self.lab.spawn(self.name, *self.enter.split(), self.lab.binary, "serve", "--config", self.config)

    @property
    def process(self) -> subprocess.Popen[bytes]:
        return self.lab.processes[self.name]

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(90)

    def status(self) -> Any:
        return json.loads(request(f"http://{self.address}:9295/status"))

    def statement(self) -> dict[str, Any]:
        """Returns what the console's overview says about reads, changes and uploads."""
        return dict(json.loads(request(f"http://{self.address}:9295/console/api/summary"))["status"]["service"])

    def is_leader(self) -> bool:
        status = self.status()
        return bool(status["registry"]["leader"] == status["raft_id"])

    def fault_kinds(self) -> set[str]:
        metrics = request(f"http://{self.address}:9295/metrics").decode()
        return set(re.findall(r'node_faults?{.*kind="(\w+)".*} [1-9]', metrics))

    def bytes_written(self) -> int:
        """Returns the bytes of image data that the node has written to its store, also for copies that were aborted."""
        metrics = request(f"http://{self.address}:9295/metrics").decode()
        return sum(map(int, re.findall(r'store_bytes_total{.*operation="write".*} (\d+)', metrics)))

    def cgroup(self, controller: str) -> Path:
        """Moves the node into a new control group. Its name lets `degraded_cleanup.sh` find it."""
        name = f"{self.lab.directory.parent.name}-{self.lab.directory.name}-{self.name}"
        group = (CGROUPS if IS_CGROUP_V2 else CGROUPS / controller) / name
        if IS_CGROUP_V2:
            (CGROUPS / "cgroup.subtree_control").write_text("+cpu +io")
        group.mkdir()
        (group / "cgroup.procs").write_text(str(self.process.pid))
        return group


def servers_in_balancer(lab: Lab) -> set[str]:
    states = dict(re.findall(r"Server glance_api/(\S+) is (UP|DOWN)", lab.log("haproxy").read_text()))
    return {name for name in ("node-1", "node-2", "node-3") if states.get(name) != "DOWN"}


def start_database(lab: Lab) -> str:
    """Starts MariaDB, and returns the settings for it."""
    setup = f"CREATE DATABASE glance;\nGRANT ALL ON glance.* TO glance IDENTIFIED BY '{PASSWORD}';\n"
    command = mariadb.install(lab.directory / "database", setup)
    command.append(f"--socket={lab.directory}/database.sock")
    lab.spawn("database", *command, f"--bind-address={BALANCER}", "--skip-name-resolve")
    until("the database is ready", lambda: "ready for connections" in lab.log("database").read_text())
    return f'registry = {{type = "mysql", url = "mysql://glance:{PASSWORD}@{BALANCER}/glance"}}\n'


def start_cluster(lab: Lab, settings: str = "", on_database: bool = False) -> list[Member]:
    """In `settings`, $NAME stands for each member's name."""
    shell(f"""
        ip link set lo up
        ip link add hub address 02:00:00:00:00:10 up type bridge
        ip address add {BALANCER}/24 dev hub
        mkdir {lab.directory}/snapshots
    """)
    mock(Keystone.respond, BALANCER, 5000)

    if on_database:
        settings += start_database(lab)
    members = [Member(lab, number, settings) for number in (1, 2, 3)]
    first = members[0]
    if on_database:
        shell(f"{first.enter} {lab.binary} registry migrate --config {first.config}")
    tokens = [] if on_database else first.glimpse("cluster init")["tokens"]
    for member in members:
        if member is not first and not on_database:
            member.glimpse(f"cluster join --token {tokens.pop()}")
        member.start()
        lab.wait_until_ready(member.address)
    if not on_database:
        until("all members vote", lambda: first.glimpse("cluster status")["quorum"]["margin"] == 1)

    lab.spawn("haproxy", "haproxy", "-db", "-n", "500", "-f", lab.write("haproxy.cfg", guide_block("haproxy")))
    until("HAProxy responds", lambda: request(f"http://{BALANCER}:9292/healthcheck"))
    prometheus.start(lab, network="10.0.0.", seconds=3)
    return members
