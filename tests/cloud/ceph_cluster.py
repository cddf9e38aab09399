"""A Ceph cluster on the controller, and a node with an RBD store. They run only while a test or benchmark uses them."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import controller
import rados
import rbd
from api import Client
from machines import CONTROL, HERE, STATE, Machine

CEPH_NODE = "http://control:9492"
PAST_CONFIG = Path("/etc/glance-past/glance-api.conf")
# Cinder rebuilds a volume with qemu-img, and the system's may have no RBD driver.
CINDER_VOLUME = (
    f"env PATH={STATE}/tools/unpacked/usr/bin:{os.environ['PATH']}"
    " cinder-volume --config-file /etc/cinder/cinder.conf --config-file /etc/cinder/ceph.conf"
    " --config-file /etc/cinder/scenario.conf"
)
SERVICES = Machine(
    "control",
    {
        "ceph-node": "glimpse serve --config /etc/glimpse/ceph-node.toml",
        "ceph-cinder-volume": CINDER_VOLUME,
        "second-cinder-volume": f"{CINDER_VOLUME} --config-file /etc/cinder/second.conf",
        "past-glance": f"env OS_GLANCE_CONFIG_DIR={PAST_CONFIG.parent} uwsgi /etc/glance/uwsgi.ini",
        "past-node": f"glimpse serve --config {PAST_CONFIG}",
        "ceph-glance": "env OS_DEFAULT__ENABLED_BACKENDS=ceph:rbd OS_GLANCE_STORE__DEFAULT_BACKEND=ceph"
        " OS_CEPH__RBD_STORE_USER=glimpse OS_CEPH__RBD_STORE_CEPH_CONF=/etc/ceph/ceph.conf"
        " OS_CEPH__RBD_THIN_PROVISIONING=true uwsgi /etc/glance/uwsgi.ini",
    },
)
SCRIPT = f"env SERVERS_DIR={STATE} CEPH_ADDRESS=192.0.2.1 CEPH_RGW=0 {HERE}/../servers/ceph.sh"
ADMIN_CONF = STATE / "ceph/ceph.conf"
CEPH = f"ceph --conf {ADMIN_CONF}"
# What each user may do in the pools, as docs/stores.md and docs/ceph.md require it.
CAPABILITIES = {
    "glimpse": "profile rbd pool=images, profile rbd-read-only pool=vms, profile rbd-read-only pool=volumes",
    "nova": "profile rbd pool=vms, profile rbd pool=volumes, profile rbd pool=images",
    "cinder": "profile rbd pool=volumes, profile rbd-read-only pool=images",
}


@controller.once
def create_ceph_pools_and_users() -> None:
    CONTROL.run(f"{CEPH} osd set-require-min-compat-client mimic")
    for pool in ("vms", "volumes"):
        CONTROL.run(f"{CEPH} osd pool create {pool} 8")
        CONTROL.run(f"rbd --conf {ADMIN_CONF} pool init {pool}")

    # Without the script's keyring, each client finds its own in /etc/ceph.
    lines = (STATE / "ceph/client.conf").read_text().splitlines(keepends=True)
    Path("/etc/ceph/ceph.conf").write_text("".join(line for line in lines if not line.startswith("keyring")))
    for user, pools in CAPABILITIES.items():
        keyring = CONTROL.run(f"{CEPH} auth get-or-create client.{user} mon 'profile rbd' osd '{pools}'")
        Path(f"/etc/ceph/ceph.client.{user}.keyring").write_text(keyring)


@controller.once
def create_service_logins() -> None:
    """Unlike the cloud's other services, `nova` and `cinder` have only the role `service`."""
    identity = Client("admin").identity
    (project,) = identity.get("/projects?name=service").json()["projects"]
    (role,) = identity.get("/roles?name=service").json()["roles"]
    for name in ("nova", "cinder"):
        fields = {"name": name, "password": "secret", "domain_id": "default"}
        user = identity.post("/users", json={"user": fields}).json()["user"]
        identity.put(f"/projects/{project['id']}/users/{user['id']}/roles/{role['id']}")


@contextlib.contextmanager
def running(size_gib: int = 10) -> Iterator[rados.Rados]:
    """Starts Ceph, and yields an administrator's connection. Then stops Ceph and all of `SERVICES`.

    The size counts only for the first start in a cloud. It is small by default, because a scenario fills Ceph.
    """
    try:
        CONTROL.run(f"env CEPH_SIZE_GB={size_gib} {SCRIPT} up")
        create_ceph_pools_and_users()
        create_service_logins()
        with rados.Rados(conffile=str(ADMIN_CONF)) as cluster:
            yield cluster
    finally:
        for service in SERVICES.services:
            SERVICES.stop(service)
        CONTROL.run(f"{SCRIPT} down")


def start_node() -> None:
    SERVICES.start("ceph-node")
    SERVICES.wait_for_port("ceph-node", 9492)


@contextlib.contextmanager
def open_disk(cluster: rados.Rados, path: str) -> Iterator[rbd.Image]:
    """Opens POOL/NAME for reading."""
    pool, name = path.split("/")
    with cluster.open_ioctx(pool) as context, rbd.Image(context, name, read_only=True) as disk:
        yield disk


def raw_copies(cluster: rados.Rados, image: str) -> list[str]:
    """Returns the names of an image's raw copies, except those in the trash."""
    with cluster.open_ioctx("images") as context:
        return [name for name in rbd.RBD().list(context) if name.startswith(f"glimpse_raw.{image}-")]
