"""Runs nova-compute and cinder-volume with their disks in Ceph."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from api import Client
from ceph_cluster import CEPH, SERVICES
from machines import CONTROL, HERE, Host, until

# The IDs under which libvirt has the keys of these Ceph users. The two files named ceph.conf in `etc` repeat them.
SECRETS = {"nova": "00000000-0000-4000-8000-000000000001", "cinder": "00000000-0000-4000-8000-000000000002"}
# Both cinder-volumes of `SERVICES` read the first file, and the second one then reads its own.
CINDER_FILE = Path("/etc/cinder/scenario.conf")
SECOND_CINDER_FILE = Path("/etc/cinder/second.conf")


@contextlib.contextmanager
def nova_on_ceph(host: Host, settings: str) -> Iterator[Path]:
    """Runs the host's Nova without an edge, and yields the file that has these settings."""
    # An earlier scenario may have left another `images_type`.
    host.configure()
    for user, uuid in SECRETS.items():
        usage = f"<usage type='ceph'><name>{user}</name></usage>"
        Path("/srv/run/secret.xml").write_text(f"<secret><uuid>{uuid}</uuid>{usage}</secret>")
        host.run("virsh secret-define /srv/run/secret.xml")
        host.run(f"virsh secret-set-value {uuid} {CONTROL.run(f'{CEPH} auth get-key client.{user}')}")

    file = host.root / "etc/nova/nova.conf.d/ceph.conf"
    file.write_text((HERE / "etc/nova/ceph.conf").read_text() + settings)
    try:
        host.run("glimpse edge leave -c /etc/glimpse/edge.toml")
        host.stop("edge")
        host.stop("nova-compute")
        host.start_nova()
        yield file
    finally:
        file.unlink()
        host.stop("nova-compute")
        host.run("glimpse edge leave --undo -c /etc/glimpse/edge.toml")


def restart_cinder_api() -> None:
    """Cinder's API keeps the first image service that it has found in the catalog."""
    CONTROL.stop("cinder-api")
    CONTROL.start("cinder-api")

    # A worker of the old process can keep the port open for a moment, so only an answer shows that the new one is up.
    def answers() -> bool:
        return bool(CONTROL.run("curl --silent --max-time 30 http://control:8776", check=False))

    CONTROL.wait_for("cinder-api", answers)


@contextlib.contextmanager
def volume_types(admin: Client, *backends: str) -> Iterator[None]:
    """Adds a volume type of the same name for each of these backends of etc/cinder/ceph.conf."""
    for backend in backends:
        specs = {"volume_backend_name": backend}
        if backend == "mirrored":
            specs["replication_enabled"] = "<is> True"
        admin.volume.post("/types", json={"volume_type": {"name": backend, "extra_specs": specs}}, raise_exc=False)
    try:
        yield
    finally:
        # The scheduler would otherwise give them the volumes of the next scenario.
        for backend in backends:
            switch_backend(admin, backend, "disable")
        restart_cinder_api()


def switch_backend(admin: Client, backend: str, action: str) -> None:
    """Does nothing for a backend that has never started."""
    service = {"host": f"control@{backend}", "binary": "cinder-volume"}
    admin.volume.put(f"/os-services/{action}", json=service, raise_exc=False)


def restart_cinder_volume(admin: Client, service: str, *backends: str) -> None:
    """Starts a cinder-volume of `SERVICES` anew, and waits until the scheduler can use the backends in its files."""
    SERVICES.stop(service)
    log = SERVICES.log(service)
    start = log.stat().st_size if log.exists() else 0
    SERVICES.start(service)

    def is_ready() -> bool:
        # The scheduler may still have the pools of the previous process.
        if log.read_bytes()[start:].count(b"Driver post RPC initialization completed") < len(backends):
            return False
        for backend in backends:
            switch_backend(admin, backend, "enable")
        pools = admin.volume.get("/scheduler-stats/get_pools").json()["pools"]
        return {f"control@{backend}#{backend}" for backend in backends} <= {pool["name"] for pool in pools}

    SERVICES.wait_for(service, is_ready)


def wait_until_available(user: Client, kind: str, item: str, interval: float = 1) -> None:
    def is_available() -> bool:
        status = user.volume.get(f"/{kind}s/{item}").json()[kind]["status"]
        assert status != "error", f"the {kind} {item} has failed"
        return status == "available"

    until(f"the {kind} is available", is_available, interval=interval)


def create_volume(user: Client, image: str, backend: str) -> str:
    request = {"volume": {"size": 1, "imageRef": image, "volume_type": backend}}
    volume = user.volume.post("/volumes", json=request).json()["volume"]["id"]
    wait_until_available(user, "volume", volume)
    return volume


def delete_volume(user: Client, volume: str) -> None:
    user.volume.delete(f"/volumes/{volume}")
    url = f"/volumes/{volume}"
    until("the volume is deleted", lambda: user.volume.get(url, raise_exc=False).status_code == 404)
