"""A server is shelved with a raw snapshot while three nodes behind the guide's HAProxy restart in turn."""

import hashlib
import re
import shutil
import signal

import pytest
import requests
from api import Client
from machines import EVENTLET, HERE, SKIP, STATE, Machine, until

WORK = STATE / "cluster"
# HAProxy listens on the link that the tests slow down. The cloud's own node keeps port 9292.
BALANCER = "http://upstream:9392"
NODES = {f"node-{number}": f"127.0.0.{number}" for number in (1, 2, 3)}
CLUSTER = Machine(
    "control",
    {"haproxy": f"haproxy -f {WORK}/haproxy.cfg"} | {name: f"glimpse serve -c {WORK}/{name}.toml" for name in NODES},
)
NODE = """
[node]
name = "{name}"
data_dir = "{work}/{name}"
[api]
listen = "{address}:9392"
enable_proxy_headers_parsing = true
[admin]
listen = "{address}:9393"
[cluster]
listen = "{address}:9394"
bootstrap = {members}
[cache]
size = "256MiB"
[auth]
mode = "keystone"
[auth.keystone]
auth_url = "http://control:5000/v3"
username = "service"
password = "secret"
"""
# At this rate the upload takes about a minute, which is longer than a stopping node waits for other requests.
LINK_MBIT = 10
# The test guest's disk is unused from 48 to 64 MiB.
WRITE = "dd if=/dev/urandom of=/dev/vda bs=1M seek=50 count=8 conv=fsync"


def wait_until_ready(service, url):
    def is_ready():
        try:
            return requests.get(url, timeout=10).ok
        except requests.RequestException:
            return False

    CLUSTER.wait_for(service, is_ready)


@pytest.fixture
def cluster(admin):
    """Makes a new cluster the catalog's image service, and returns an administrator who uses it."""
    shutil.rmtree(WORK, ignore_errors=True)
    WORK.mkdir()
    members = [f"{name}@{address}:9394" for name, address in NODES.items()]
    for name, address in NODES.items():
        (WORK / f"{name}.toml").write_text(NODE.format(name=name, address=address, members=members, work=WORK))

    section = (HERE / "../../docs/openstack.md").read_text().partition("## Add a load balancer")[2]
    block = section.partition("```haproxy\n")[2].partition("```")[0].replace("10.0.0.10:9292", "198.51.100.1:9392")
    block = re.sub(r"10\.0\.0\.(\d):9292", r"127.0.0.\1:9392", block)
    (WORK / "haproxy.cfg").write_text(f"{block}    log stderr format short local0\n    option httplog\n")

    try:
        CLUSTER.start(*NODES)
        for name, address in NODES.items():
            wait_until_ready(name, f"http://{address}:9393/ready")
        CLUSTER.start("haproxy")
        wait_until_ready("haproxy", f"{BALANCER}/healthcheck")
        admin.set_catalog(BALANCER)
        yield Client("admin", BALANCER)
    finally:
        for service in CLUSTER.services:
            CLUSTER.stop(service)


def boot_and_stop(admin, host):
    """Returns a stopped server whose guest has written to its disk."""
    # With this flavor the disk is only as large as the image.
    flavor = {"id": "exact", "name": "exact", "ram": 192, "disk": 0, "vcpus": 1}
    admin.compute.post("/flavors", json={"flavor": flavor}, raise_exc=False)
    server = admin.create_server(admin.upload_guest("raw"), "exact")
    server.wait_for_boot(host)
    with server.running(host, WRITE):
        pass

    server.act("os-stop")
    server.wait_for("SHUTOFF")
    return server


def read_disk(server, host):
    host.run(f"qemu-img convert -U -O raw /var/lib/nova/instances/{server.id}/disk {WORK}/disk.raw")
    return (WORK / "disk.raw").read_bytes()


def digest(*parts):
    return hashlib.sha256(b"".join(parts)).hexdigest()


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["stop", "kill"])
def test_shelving_keeps_the_disk_while_the_nodes_restart(cluster, how):
    host = EVENTLET
    host.configure(nova="[libvirt]\nsnapshot_image_format = raw\n", edge_nova=SKIP)
    cluster.schedule_on(host)
    server = boot_and_stop(cluster, host)
    before = read_disk(server, host)

    def snapshots(status):
        return cluster.image.get(f"/images?name=guest-shelved&status={status}").json()["images"]

    # This limits what the host sends. The restarts begin once a part of the disk has crossed the link.
    host.run(f"tc qdisc replace dev images root tbf rate {LINK_MBIT}mbit burst 16kb latency 20ms")
    try:
        sent = host.link_bytes()
        server.act("shelve")
        until("the upload has begun", lambda: host.link_bytes() > sent + (4 << 20))
        assert snapshots("saving")
        for name, address in NODES.items():
            CLUSTER.stop(name, how)
            CLUSTER.start(name)
            wait_until_ready(name, f"http://{address}:9393/ready")
    finally:
        host.run("tc qdisc del dev images root")

    status = server.wait_for("SHELVED_OFFLOADED", "SHUTOFF")["status"]
    print(f"the server is {status}")
    if status == "SHUTOFF":
        assert digest(read_disk(server, host)) == digest(before)
        assert not snapshots("active")
        server.act("shelve")
        server.wait_for("SHELVED_OFFLOADED")

    (snapshot,) = snapshots("active")
    assert (snapshot["disk_format"], snapshot["size"]) == ("raw", len(before))
    assert digest(cluster.image.get(f"/images/{snapshot['id']}/file").content) == digest(before)

    # The boot writes to the root file system, from 32 to 48 MiB, and checks its files instead.
    server.act("unshelve")
    server.wait_for_boot(host, 2)
    after = read_disk(server, host)
    assert digest(after[: 32 << 20], after[48 << 20 :]) == digest(before[: 32 << 20], before[48 << 20 :])
