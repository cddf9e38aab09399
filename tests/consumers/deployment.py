"""Starts the cloud that the programs use: Keystone, MySQL, Ceph pools, two nodes, HAProxy and a web server.

HAProxy is the catalog's image endpoint and sends each request to the next node. It also carries the nodes' database
connections, as in kolla-ansible. A third node is configured but not started: `test_haproxy.py` does that.
"""

import contextlib
import os
import random
import subprocess
import sys

import pymysql
from rig.keystone import ADMIN_PASSWORD, SERVICE_PASSWORD, Identity, fresh_keystone
from rig.ports import free_port
from rig.processes import Server, enter_together
from rig.web import serve_files

IMAGES_POOL, DISKS_POOL = "consumers-images", "consumers-disks"
DATABASE_PASSWORD = "glancepass"

NODE = """
[node]
name = "{name}"
data_dir = "{work}/{name}"
keep_free = "0B"
[api]
listen = "127.0.0.1:{api}"
enable_proxy_headers_parsing = true
healthcheck_disable_file = "{work}/{name}.disabled"
show_image_direct_url = true
show_multiple_locations = true
[admin]
listen = "127.0.0.1:{admin}"
[auth]
mode = "keystone"
[auth.keystone]
auth_url = "{keystone}"
password = "{password}"
[cluster]
listen = "127.0.0.1:{peer}"
{registry}
[cache]
size = "256MiB"
memory = "64MiB"
keep_free = "0B"
[import.uri_filter]
allowed_hosts = ["127.0.0.1"]
allowed_ports = []
[[stores]]
name = "ceph"
type = "rbd"
default = true
rbd = {{ ceph_conf = "{ceph[conf]}", user = "{ceph[user]}", pool = "{ceph[images]}" }}
[[stores]]
name = "files"
type = "file"
path = "{work}/files"
[[stores]]
name = "web"
type = "http"
"""

HAPROXY = """
global
    log stderr format short local0
    maxconn 500
defaults
    log global
    retries 3
    option redispatch
    timeout connect 10s
    timeout client 10m
    timeout server 10m
    timeout check 10s
listen glance_api
    bind 127.0.0.1:{api}
    mode http
    balance roundrobin
    timeout client 6h
    timeout server 6h
    option httplog
    option forwardfor
    option httpchk GET /healthcheck
    http-request set-header X-Forwarded-Proto http
    http-response set-header X-Served-By %s
    default-server check inter 2s rise 1 fall 2
{nodes}
listen mysql
    bind 127.0.0.1:{database}
    mode tcp
    server mysql 127.0.0.1:{mysql}
listen stats
    bind 127.0.0.1:{stats}
    mode http
    no log
    stats uri /
"""


def add_users(keystone, image_url):
    """Fills the catalog and returns the accounts by name, as keystoneauth's password plugin takes them."""
    identity = Identity(keystone)
    identity.register_image_service(image_url)
    accounts = {"admin": ("admin", ADMIN_PASSWORD)}
    for name, project, roles in (
        ("alice", "alice", ["member"]),
        ("bob", "bob", ["member"]),
        ("service", "service", ["member", "service"]),
        # Cinder reads and adds locations as itself. As in Glance, only an admin sees other projects' private images.
        ("cinder", "service", ["admin", "service"]),
    ):
        identity.add_user(name, f"{name}pass", project, roles)
        accounts[name] = project, f"{name}pass"
    common = {"auth_url": keystone, "user_domain_name": "Default", "project_domain_name": "Default"}
    return {
        name: common | {"username": name, "password": password, "project_name": project}
        for name, (project, password) in accounts.items()
    }


def create_pools(stack):
    def ceph(*words):
        subprocess.run(["ceph", "--conf", os.environ["CEPH_ADMIN_CONF"], "osd", "pool", *words], check=True)

    for pool in (IMAGES_POOL, DISKS_POOL):
        ceph("create", pool, "8")
        stack.callback(ceph, "delete", pool, pool, "--yes-i-really-really-mean-it")
        ceph("application", "enable", pool, "rbd")
    conf, user = os.environ["RBD_STORE_CEPH_CONF"], os.environ["RBD_STORE_USER"]
    return {"conf": conf, "user": user, "images": IMAGES_POOL, "disks": DISKS_POOL}


def start_mysql(stack, work, conda, port):
    """Keeps Oracle's defaults, such as the binary log, TLS and caching_sha2_password."""
    log = work / "mysql.log"
    command = [conda / "bin/mysqld", "--no-defaults", f"--basedir={conda}", f"--datadir={work}/mysql"]
    command += [f"--log-error={log}", f"--tmpdir={work}/tmp", *(["--user=root"] if os.geteuid() == 0 else [])]
    setup = work / "mysql.sql"
    setup.write_text(
        "CREATE DATABASE glance;\n"
        f"CREATE USER glance@'127.0.0.1' IDENTIFIED BY '{DATABASE_PASSWORD}';\n"
        "GRANT ALL ON glance.* TO glance@'127.0.0.1';\n"
    )
    if subprocess.run([*command, "--initialize-insecure", f"--init-file={setup}"]).returncode != 0:
        sys.exit(f"mysqld could not create its data directory:\n{log.read_text()[-3000:]}")
    # The socket's path is relative to the data directory, because an absolute one can be too long.
    command += ["--bind-address=127.0.0.1", f"--port={port}", "--socket=mysql.sock", "--mysqlx=OFF"]
    # docs/reference/database.md asks for this variable on a server with a binary log.
    command += ["--skip-name-resolve", "--log-bin-trust-function-creators=ON"]
    login = {"host": "127.0.0.1", "port": port, "user": "glance", "password": DATABASE_PASSWORD, "database": "glance"}

    def accepts_logins():
        with contextlib.suppress(pymysql.OperationalError), pymysql.connect(**login):
            return True

    server = Server(command, log, accepts_logins)
    stack.callback(server.kill)
    server.start()
    server.wait_until_ready(120)
    return login


def start_web(stack, work):
    """Serves disk.raw, and the same disk as disk.qcow2."""
    folder = work / "web"
    folder.mkdir()
    # More than one RBD object and several chunks of the cache, with a partial last one.
    (folder / "disk.raw").write_bytes(bytes(512) + random.Random(1).randbytes((9 << 20) + 512))
    subprocess.run(["qemu-img", "convert", "-fraw", "-Oqcow2", "disk.raw", "disk.qcow2"], cwd=folder, check=True)
    return stack.enter_context(serve_files(folder, "HTTP/1.1")).url


def start(stack, work, options):
    """Starts all servers until `stack` closes, and returns what `cloud.Cloud` needs to know of them."""
    front = {name: free_port() for name in ("api", "database", "mysql", "stats")}
    nodes = {f"node-{number}": {name: free_port() for name in ("api", "admin", "peer")} for number in (1, 2, 3)}
    endpoint, stats = f"http://127.0.0.1:{front['api']}", f"http://127.0.0.1:{front['stats']}/;csv"
    keystone = stack.enter_context(fresh_keystone(options.keystone, work))
    cloud = {
        "endpoint": endpoint,
        "haproxy_stats": stats,
        "accounts": add_users(keystone, endpoint),
        "ceph": create_pools(stack),
        "web": start_web(stack, work),
        "paths": {name: str(getattr(options, name)) for name in ("node", "conda", "automation")},
    }

    lines = "\n".join(f"    server {name} 127.0.0.1:{ports['api']}" for name, ports in nodes.items())
    (work / "haproxy.cfg").write_text(HAPROXY.format(nodes=lines, **front))
    # -dR: without SO_REUSEPORT, HAProxy cannot share a port with another server.
    stack.enter_context(Server(["haproxy", "-dR", "-f", work / "haproxy.cfg"], work / "haproxy.log", stats).running())

    if options.registry == "mysql":
        cloud["mysql"] = start_mysql(stack, work, options.conda, front["mysql"])
        url = f"mysql+pymysql://glance:{DATABASE_PASSWORD}@127.0.0.1:{front['database']}/glance"
        registry = f'[registry]\ntype = "mysql"\nurl = "{url}"'
    else:
        members = [f"{name}@127.0.0.1:{ports['peer']}" for name, ports in nodes.items()]
        registry = f"bootstrap = {members}"
    shared = {"work": work, "keystone": keystone, "password": SERVICE_PASSWORD, "ceph": cloud["ceph"]}
    for name, ports in nodes.items():
        (work / f"{name}.toml").write_text(NODE.format(name=name, registry=registry, **ports, **shared))
    if options.registry == "mysql":
        subprocess.run([options.node, "registry", "migrate", "--config", work / "node-1.toml"], check=True)

    def node(name):
        command = [options.node, "serve", "--config", work / f"{name}.toml"]
        return Server(command, work / f"{name}.log", f"http://127.0.0.1:{nodes[name]['admin']}/ready").running()

    enter_together(stack, [node("node-1"), node("node-2")])
    return cloud
