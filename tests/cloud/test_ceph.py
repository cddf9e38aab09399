"""Nova and Cinder keep their disks in Ceph, are set up as docs/ceph.md says, and clone a tenant's qcow2 image."""

import hashlib
import re

import ceph_cluster
import pytest
from api import Client, guest_files
from ceph_cluster import CEPH_NODE, open_disk, raw_copies
from machines import CONTROL, HERE, THREADING, until
from on_ceph import CINDER_FILE, create_volume, nova_on_ceph, restart_cinder_volume, volume_types, wait_until_available

HOST = THREADING
MIB = 2**20
# The test guest changes only its root file system. Its disk is unused from 48 to 64 MiB.
ROOT_FILE_SYSTEM = slice(32 * MIB, 48 * MIB)
UNUSED = 50 * MIB


def guide_setting(section, key):
    """Returns the guide's setting of the Image API's URL, with this cloud's address."""
    guide = (HERE / "../../docs/ceph.md").read_text()
    (path,) = re.findall(rf"\[{section}\]\n *{key} = https://[^/\s]+(.*)", guide)
    return f"[{section}]\n{key} = {CEPH_NODE}{path}\n"


@pytest.fixture
def cluster(admin):
    with (
        ceph_cluster.running() as cluster,
        nova_on_ceph(HOST, guide_setting("glance", "endpoint_override")),
        volume_types(admin, "ceph"),
    ):
        ceph_cluster.start_node()
        CINDER_FILE.write_text(guide_setting("DEFAULT", "glance_api_servers"))
        restart_cinder_volume(admin, "ceph-cinder-volume", "ceph")
        admin.set_catalog(CEPH_NODE)
        admin.schedule_on(HOST)
        yield cluster
        # Only this nova-compute can remove their disks.
        admin.delete_servers()


def boot_from_volume(user, image):
    volume = create_volume(user, image, "ceph")
    disk = {"uuid": volume, "source_type": "volume", "destination_type": "volume", "boot_index": 0}
    return user.create_server("", block_device_mapping_v2=[disk | {"delete_on_termination": True}])


def disk_of(server):
    volumes = server.wait_for("ACTIVE")["os-extended-volumes:volumes_attached"]
    return f"volumes/volume-{volumes[0]['id']}" if volumes else f"vms/{server.id}_disk"


def parent_of(cluster, server):
    with open_disk(cluster, disk_of(server)) as disk:
        return disk.get_parent_image_spec()["image_name"]


def write_id(server, original):
    """Has the guest write its server's ID to its disk, and returns what the disk then holds."""
    with server.running(HOST, f"printf {server.id} | dd of=/dev/vda bs=1M seek={UNUSED // MIB} conv=fsync"):
        pass
    return original[:UNUSED] + server.id.encode() + original[UNUSED + len(server.id) :]


def assert_disk_holds(cluster, server, expected):
    """Compares every byte outside the root file system, whose files each boot checks."""
    with open_disk(cluster, disk_of(server)) as disk:
        assert disk.size() == 1024 * MIB
        for start in range(0, disk.size(), 4 * MIB):
            if not ROOT_FILE_SYSTEM.start <= start < ROOT_FILE_SYSTEM.stop:
                is_equal = disk.read(start, 4 * MIB) == expected[start : start + 4 * MIB].ljust(4 * MIB, b"\0")
                assert is_equal, f"{disk_of(server)} differs in the 4 MiB from {start}"


def take_snapshot(server):
    user = server.client
    snapshot = server.act("createImage", name="snapshot").json()["image_id"]
    server.wait_for("ACTIVE")
    until("the snapshot is active", lambda: user.image.get(f"/images/{snapshot}").json()["status"] == "active")
    for volume_snapshot in user.volume.get("/snapshots?status=creating").json()["snapshots"]:
        wait_until_available(user, "snapshot", volume_snapshot["id"])
    return snapshot


def test_disks_are_clones_of_a_qcow2_image_and_outlive_it(cluster):
    user = Client(image_service=CEPH_NODE)
    with guest_files() as folder:
        CONTROL.run(f"qemu-img convert -c -f raw -O qcow2 {folder}/disk.raw {folder}/disk.qcow2")
        original, uploaded = (folder / "disk.raw").read_bytes(), (folder / "disk.qcow2").read_bytes()
        image = user.upload(folder / "disk.qcow2", "qcow2", visibility="private")
    record = user.image.get(f"/images/{image}").json()

    servers = [user.create_server(image), boot_from_volume(user, image)]
    for server in servers:
        server.wait_for_boot(HOST)
    (copy,) = raw_copies(cluster, image)
    assert [parent_of(cluster, server) for server in servers] == [copy, copy]
    assert not HOST.cache_entry(image).exists()

    # The tenant sees the image as it was uploaded, and no location.
    assert user.image.get(f"/images/{image}").json() == record
    assert (record["disk_format"], record["checksum"]) == ("qcow2", hashlib.md5(uploaded).hexdigest())
    assert hashlib.md5(user.image.get(f"/images/{image}/file").content).hexdigest() == record["checksum"]
    for url in (f"{CEPH_NODE}/v2/images/{image}", f"{CEPH_NODE}/raw/v2/images/{image}"):
        assert "rbd://" not in user.image.get(url).text

    contents = [write_id(server, original) for server in servers]
    snapshots = [take_snapshot(server) for server in servers]
    # Nova would fall back to an upload.
    assert "Performing standard snapshot" not in HOST.log("nova-compute").read_text().partition(servers[0].id)[2]

    user.image.delete(f"/images/{image}")
    until("the raw copy is in the trash", lambda: not raw_copies(cluster, image))
    for server, expected in zip(servers, contents, strict=True):
        server.act("reboot", type="HARD")
        server.wait_for_boot(HOST, 2)
        server.verify_disk(HOST)
        assert parent_of(cluster, server) == copy
        assert_disk_holds(cluster, server, expected)

    restored = [user.create_server(snapshot) for snapshot in snapshots]
    for server, expected in zip(restored, contents, strict=True):
        server.wait_for_boot(HOST, 2)
        assert_disk_holds(cluster, server, expected)
    assert [parent_of(cluster, server) for server in restored] == [snapshots[0], disk_of(servers[1]).split("/")[1]]
