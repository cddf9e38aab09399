"""Tenants' own images and snapshots, with a login that has the role `image-host`."""

import tomllib

from all_images import login, offer_all_images
from api import AUTH_URL, NODE, Client
from keystoneauth1.identity.v3 import ApplicationCredential
from keystoneauth1.session import Session
from machines import EVENTLET, HERE, STAY_LAZY, THREADING, until

# The test guest's disk is unused from 48 to 64 MiB.
WRITE = "dd if=/dev/urandom of=/dev/vda bs=1M seek=50 count=8 conv=fsync"


def boot_private_image(admin):
    """Returns a tenant's server on one host. The next server starts on the other."""
    for host in (THREADING, EVENTLET):
        offer_all_images(host, STAY_LAZY)
    admin.schedule_on(THREADING)
    user = Client()
    image = user.upload_guest("qcow2", visibility="private")
    THREADING.wait_for_state(image, "lazy")
    server = user.create_server(image)
    server.wait_for_boot(THREADING)
    assert THREADING.cache_entry(image).is_symlink()
    admin.schedule_on(EVENTLET)
    return server


def has_booted_lazily(host, image):
    return any(boot["image"] == image for boot in host.status()["nova"]["boots"])


def test_the_login_reads_every_image_and_changes_none(admin):
    assert "policy_file" not in tomllib.loads((HERE / "etc/glimpse/node.toml").read_text())["auth"]
    offer_all_images(THREADING)
    notes = THREADING.run("glimpse doctor configuration -c /etc/glimpse/edge.toml")
    assert "edge.nova.credentials" not in notes, notes
    for visibility in ("private", "shared", "community"):
        image = Client().upload(HERE / "guest-init.sh", "raw", visibility=visibility)
        THREADING.wait_for_state(image, "lazy")

    session = Session(ApplicationCredential(**login()))
    for method, url, status in [
        ("GET", f"{NODE}/v2/images/{image}/file", 200),
        ("DELETE", f"{NODE}/v2/images/{image}", 404),
        ("GET", f"{NODE}/v2/images/{image}/locations", 404),
        ("POST", f"{NODE}/v2/images/{image}/actions/deactivate", 404),
        ("GET", "http://control:8774/v2.1/servers?all_tenants=1", 403),
    ]:
        assert session.request(url, method, raise_exc=False).status_code == status, url
    assert session.get(f"{AUTH_URL}/users", raise_exc=False).status_code in (401, 403)


def test_a_snapshot_that_is_deleted_at_once_boots_lazily_on_the_other_host(admin):
    server = boot_private_image(admin)
    snapshot = server.act("createImage", name="snapshot").json()["image_id"]
    server.wait_for("ACTIVE")
    clone = server.client.create_server(snapshot)

    # Nova itself needs the image's record until the server is active.
    clone.wait_for("ACTIVE")
    assert EVENTLET.cache_entry(snapshot).is_symlink()
    server.client.image.delete(f"/images/{snapshot}")

    clone.wait_for_boot(EVENTLET, 2)
    assert has_booted_lazily(EVENTLET, snapshot)
    clone.verify_disk(EVENTLET)


def test_unshelving_keeps_the_disk_although_nova_deletes_the_image(admin):
    server = boot_private_image(admin)
    with server.running(THREADING, WRITE):
        pass
    server.act("os-stop")
    server.wait_for("SHUTOFF")
    disk = f"/var/lib/nova/instances/{server.id}/disk"
    THREADING.run(f"qemu-img convert -O raw {disk} /srv/before.raw")

    server.act("shelve")
    server.wait_for("SHELVED_OFFLOADED")
    images = server.client.image
    (shelved,) = images.get("/images?name=guest-shelved").json()["images"]
    server.act("unshelve")
    server.wait_for_boot(EVENTLET, 2)
    assert has_booted_lazily(EVENTLET, shelved["id"])
    until("Nova has deleted the image", lambda: not images.get("/images?name=guest-shelved").json()["images"])

    # The boot has written to the root file system, from 32 to 48 MiB, and has checked its files instead.
    EVENTLET.run(f"qemu-img convert -U -O raw {disk} /srv/after.raw")
    for part in ("--bytes=32M", "--ignore-initial=48M"):
        EVENTLET.run(f"cmp {part} /srv/before.raw /srv/after.raw")
    server.verify_disk(EVENTLET)
