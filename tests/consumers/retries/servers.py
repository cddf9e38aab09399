"""Three nodes and an edge with the guide's HAProxy and with nginx, on the replicated registry or on MariaDB.

The addresses are fixed, because `run.sh` gives the tests a network of their own.
"""

import contextlib
import csv
import socket
from pathlib import Path

from cloud import User, run, until
from rig import mariadb
from rig.keystone import SERVICE_PASSWORD
from rig.ports import accepts
from rig.processes import Server
from uploads import MIB, write_disk

GUIDE = Path(__file__).resolve().parents[3] / "docs/openstack.md"
BALANCER, EDGE, NGINX = "http://127.0.0.10:9292", "http://127.0.0.20:9292", "http://127.0.0.30:9292"
NGINX_TO_BALANCER, NGINX_TO_EDGE = "http://127.0.0.31:9292", "http://127.0.0.32:9292"
START_SECONDS = 120
HAPROXY_CONTROL = ("127.0.0.10", 9999)
HAPROXY = """
global
    log stderr format short local0
    stats socket ipv4@127.0.0.10:9999 level admin
{guide}
    log global
    option httplog
"""
# nginx keeps its defaults, so it passes a request on only when it has all of the body. It is a single process, so that
# killing it leaves no workers behind.
# It stores only 1 MiB of a response instead of 1 GiB, so that a small disk does not fit either.
NGINX_CONFIG = """
daemon off;
master_process off;
pid {work}/nginx.pid;
events {{}}
http {{
    access_log {work}/nginx-access.log;
    {temporary_paths}
    client_max_body_size 0;
    proxy_max_temp_file_size 1m;
    upstream glance_api {{
        server 127.0.0.1:9292;
        server 127.0.0.2:9292;
        server 127.0.0.3:9292;
    }}
    server {{
        listen 127.0.0.30:9292;
        location / {{
            proxy_pass http://glance_api;
        }}
    }}
    server {{
        listen 127.0.0.31:9292;
        location / {{
            proxy_pass http://127.0.0.10:9292;
        }}
    }}
    server {{
        listen 127.0.0.32:9292;
        location / {{
            proxy_pass http://127.0.0.20:9292;
        }}
    }}
}}
"""

COMMON = """
[node]
name = "{name}"
data_dir = "{work}/{name}"
[admin]
listen = "{address}:9293"
[auth]
mode = "keystone"
[auth.keystone]
auth_url = "{keystone}"
password = "{password}"
[cache]
size = "128MiB"
memory = "64MiB"
[api]
listen = "{address}:9292"
"""
NODE = """
enable_proxy_headers_parsing = true
[limits]
drain_timeout = "2s"
upload_lease = "30s"
[[stores]]
name = "local"
type = "file"
path = "{store}/{name}"
[cluster]
listen = "{address}:9294"
"""
BACKENDS = {
    "raft": f"bootstrap = {[f'node-{number}@127.0.0.{number}:9294' for number in (1, 2, 3)]}",
    "mariadb": '[registry]\ntype = "mysql"\nurl = "mysql+pymysql://glance:glance@127.0.0.1/glance"',
}


def create_database(work):
    setup = "CREATE DATABASE IF NOT EXISTS glance;\n"
    setup += "GRANT ALL ON glance.* TO glance@'127.0.0.1' IDENTIFIED BY 'glance';\n"
    return Server(mariadb.install(work / "mariadb", setup), work / "mariadb.log", lambda: accepts("127.0.0.1", 3306))


def create_balancer(work):
    section = GUIDE.read_text().partition("## Add a load balancer")[2]
    block = section.partition("```haproxy\n")[2].partition("```")[0]
    (work / "haproxy.cfg").write_text(HAPROXY.format(guide=block.replace("10.0.0.", "127.0.0.")))
    return Server(["haproxy", "-f", work / "haproxy.cfg"], work / "haproxy.log", lambda: accepts(*HAPROXY_CONTROL))


def create_nginx(work):
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {work}/nginx-{kind};" for kind in kinds)
    (work / "nginx.conf").write_text(NGINX_CONFIG.format(work=work, temporary_paths=paths))
    command = ["nginx", "-e", "stderr", "-c", work / "nginx.conf"]
    return Server(command, work / "nginx.log", lambda: accepts("127.0.0.30", 9292))


def tell_haproxy(command):
    with socket.create_connection(HAPROXY_CONTROL, timeout=30) as control:
        control.sendall(f"{command}\n".encode())
        return control.makefile().read()


def haproxy_statistics(node):
    return next(row for row in csv.DictReader(tell_haproxy("show stat").splitlines()) if row["svname"] == node.name)


class Site:
    """The servers, and a user who calls them through HAProxy."""

    def __init__(self, work, binary, accounts, backend):
        self.work, self.binary, self.accounts, self.endpoint = work, binary, accounts, BALANCER
        self.user = User(self, "alice")
        self.disk, self.other_disk = write_disk(work / "disk.raw"), write_disk(work / "other.raw")

        # The stores of all nodes are on one small file system, so that they fill up and fail together.
        self.store = work / "stores"
        run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=1g,mode=0700", "tmpfs", self.store)
        self.nodes = [self.configure(f"node-{number}", number, NODE + BACKENDS[backend]) for number in (1, 2, 3)]
        self.edge = self.configure("edge", 20, f'[limits]\ndrain_timeout = "2s"\n[edge]\nupstream = "{BALANCER}"')
        self.balancer, self.nginx = create_balancer(work), create_nginx(work)
        self.database = create_database(work) if backend == "mariadb" else None

    def configure(self, name, number, settings):
        address, path = f"127.0.0.{number}", self.work / f"{name}.toml"
        login = {"keystone": self.accounts["alice"]["auth_url"], "password": SERVICE_PASSWORD}
        text = (COMMON + settings).format(name=name, address=address, work=self.work, store=self.store, **login)
        path.write_text(text)
        command = [self.binary, "serve", "--config", path]
        return Server(command, self.work / f"{name}.log", f"http://{address}:9293/ready?faults=all")

    def create_tables(self):
        self.database.start()
        self.database.wait_until_ready(START_SECONDS)
        run(self.binary, "registry", "migrate", "--config", self.work / "node-1.toml")

    def start(self):
        """Starts the servers that are not running, and waits until all are in service."""
        for group in ([self.database] if self.database else [], self.nodes, [self.balancer, self.nginx], [self.edge]):
            for server in group:
                server.start()
            for server in group:
                server.wait_until_ready(START_SECONDS)
        self.send_requests_to(self.nodes)

    def send_requests_to(self, chosen):
        """Has HAProxy send new requests only to these nodes. Running requests continue."""
        for node in self.nodes:
            tell_haproxy(f"set server glance_api/{node.name} state {'ready' if node in chosen else 'drain'}")
        until(
            "HAProxy uses the chosen nodes",
            lambda: all(haproxy_statistics(node)["status"].startswith("UP") for node in chosen),
        )

    def count_growing_files(self, node):
        """Counts the node's open files in its store that have at least one MiB."""
        files = set()
        for descriptor in Path(f"/proc/{node.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if descriptor.readlink().is_relative_to(self.store) and descriptor.stat().st_size >= MIB:
                    files.add(descriptor.stat().st_ino)
        return len(files)

    def stop(self):
        for server in (self.edge, self.balancer, self.nginx, *self.nodes, self.database):
            if server:
                server.kill()
        run("umount", self.store)
