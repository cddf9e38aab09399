"""A server's life on seeded and lazy images, with all requests for images going through an edge."""

import pytest
from api import Client
from machines import EVENTLET, SEED, SKIP, STAY_LAZY, THREADING, until

FULL = pytest.mark.full


def offer(admin, mode, disk_format, *hosts):
    """Uploads an image, waits until the hosts offer it, and has new servers start on the first host."""
    for host in hosts:
        host.configure(edge_nova=SEED if mode == "seeded" else STAY_LAZY)
    admin.schedule_on(hosts[0])
    image = admin.upload_guest(disk_format)
    for host in hosts:
        host.wait_for_state(image, mode)
    return image


def assert_edge_provides(host, image, mode):
    assert host.image_state(image) in (["seeded"] if mode == "seeded" else ["lazy", "filling"])
    assert host.cache_entry(image).is_symlink() == (mode == "lazy")


@pytest.mark.parametrize(
    ("mode", "disk_format", "host"),
    [
        ("seeded", "qcow2", THREADING),
        ("lazy", "raw", EVENTLET),
        ("lazy", "qcow2", THREADING),
        pytest.param("seeded", "qcow2", EVENTLET, marks=FULL),
        pytest.param("lazy", "raw", THREADING, marks=FULL),
        pytest.param("lazy", "qcow2", EVENTLET, marks=FULL),
    ],
)
def test_a_server_keeps_its_disk(admin, mode, disk_format, host):
    image = offer(admin, mode, disk_format, host)
    user = Client()
    server = user.create_server(image)
    server.wait_for_boot(host)

    server.act("reboot", type="HARD")
    server.wait_for_boot(host, 2)

    server.act("resize", flavorRef="small")
    server.wait_for_boot(host, 3, "VERIFY_RESIZE")
    server.act("confirmResize")
    server.wait_for("ACTIVE")

    # The rescue system has a new disk from the same image.
    server.act("rescue")
    server.wait_for_boot(host, 1, "RESCUE")
    server.act("unrescue")
    server.wait_for_boot(host, 4)
    assert_edge_provides(host, image, mode)

    # This snapshot of a running guest reads the chunks that no boot has fetched.
    snapshot = server.act("createImage", name="snapshot").json()["image_id"]
    server.wait_for("ACTIVE")
    clone = user.create_server(snapshot, "small")
    clone.wait_for_boot(host, 5)
    clone.verify_disk(host)

    # Shelving takes a snapshot of the stopped guest, and unshelving rebases it onto the original image.
    server.act("shelve")
    server.wait_for("SHELVED_OFFLOADED")
    server.act("unshelve")
    server.wait_for_boot(host, 5)
    server.verify_disk(host)


@pytest.mark.parametrize(
    ("mode", "disk_format", "host"),
    [
        ("lazy", "qcow2", THREADING),
        ("seeded", "raw", EVENTLET),
    ],
)
def test_a_server_boots_from_a_volume_of_an_image(admin, mode, disk_format, host):
    image = offer(admin, mode, disk_format, host)
    user = Client()
    volume = user.volume.post("/volumes", json={"volume": {"size": 1, "imageRef": image}}).json()["volume"]["id"]

    def is_available():
        status = user.volume.get(f"/volumes/{volume}").json()["volume"]["status"]
        assert status != "error"
        return status == "available"

    until("the volume is available", is_available, interval=1)
    disk = {"uuid": volume, "source_type": "volume", "destination_type": "volume", "boot_index": 0}
    server = user.create_server("", block_device_mapping_v2=[disk | {"delete_on_termination": True}])
    server.wait_for_boot(host)
    server.verify_disk(host)


def migrate_live(server, source, target):
    server.act("os-migrateLive", host=None, block_migration="auto")
    assert server.wait_for("ACTIVE")["OS-EXT-SRV-ATTR:host"] == target.name


def migrate_cold(server, source, target):
    server.act("migrate")
    server.wait_for_boot(target, 2, "VERIFY_RESIZE")
    server.act("confirmResize")
    server.wait_for("ACTIVE")


def evacuate(server, source, target):
    source.stop("nova-compute")
    source.run(f"virsh destroy {server.id}")
    server.client.update_service(source, forced_down=True)
    try:
        server.act("evacuate", host=target.name)
        server.wait_for_boot(target)
    finally:
        source.start_nova()
        server.client.update_service(source, forced_down=False)


@pytest.mark.parametrize("move", [migrate_live, migrate_cold, evacuate])
@pytest.mark.parametrize(
    ("mode", "disk_format", "source", "target"),
    [
        ("lazy", "qcow2", THREADING, EVENTLET),
        pytest.param("lazy", "raw", EVENTLET, THREADING, marks=FULL),
        pytest.param("seeded", "qcow2", EVENTLET, THREADING, marks=FULL),
    ],
)
def test_a_server_moves_to_a_host_that_has_not_used_its_image(admin, move, mode, disk_format, source, target):
    image = offer(admin, mode, disk_format, source, target)
    server = admin.create_server(image)
    server.wait_for_boot(source)
    admin.schedule_on(target)
    move(server, source, target)
    assert_edge_provides(target, image, mode)
    server.verify_disk(target)


def test_a_running_guest_moves_from_a_lazy_image_to_novas_own_conversion(admin):
    THREADING.configure(edge_nova=SKIP)
    image = offer(admin, "lazy", "qcow2", EVENTLET)
    server = admin.create_server(image)
    server.wait_for_boot(EVENTLET)
    admin.schedule_on(THREADING)
    migrate_live(server, EVENTLET, THREADING)
    server.verify_disk(THREADING)
    converted = THREADING.cache_entry(image)
    assert not converted.is_symlink()
    EVENTLET.run(f"cmp /var/lib/nova/instances/_base/{converted.name} {converted}")


def test_a_server_moves_after_its_lazy_image_was_deleted(admin):
    """The target then copies the source's cache entry with scp."""
    THREADING.configure(edge_nova=SKIP)
    image = offer(admin, "lazy", "qcow2", EVENTLET)
    server = admin.create_server(image)
    server.wait_for_boot(EVENTLET)
    admin.delete_images()
    admin.schedule_on(THREADING)
    migrate_cold(server, EVENTLET, THREADING)
    server.verify_disk(THREADING)
