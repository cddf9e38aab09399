"""Outages and settings of Nova in which an edge must do no harm, and nova-compute must miss no heartbeat."""

import contextlib
import itertools
import shutil
import signal
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import EDGE, NODE, Client, guest_files
from controller import sql
from machines import EVENTLET, SEED, SKIP, STATE, STAY_LAZY, THREADING, until

# Nova's default for report_interval.
HEARTBEAT_SECONDS = 10
KILLS = 50

# With eventlet, one blocked call stops the whole of nova-compute.
on_each_backend = pytest.mark.parametrize("host", [EVENTLET, pytest.param(THREADING, marks=pytest.mark.full)])


def count_heartbeats(host):
    return sql("select report_count from nova.services where host = %s", host.name)[0][0]


def wait_for_heartbeats(host, count=1):
    wanted = count_heartbeats(host) + count
    until(
        "nova-compute has reported", lambda: count_heartbeats(host) >= wanted, seconds=(count + 2) * HEARTBEAT_SECONDS
    )


@contextlib.contextmanager
def steady_heartbeat(host):
    """Fails if a heartbeat has not arrived when the next is due, up to the first heartbeat after the block."""
    arrivals = {}
    finished = threading.Event()

    def watch():
        while not finished.wait(0.25):
            arrivals.setdefault(count_heartbeats(host), time.monotonic())

    with ThreadPoolExecutor() as pool:
        watcher = pool.submit(watch)
        try:
            yield
            wait_for_heartbeats(host)
        finally:
            finished.set()
        watcher.result()
    gap = max(later - earlier for earlier, later in itertools.pairwise([*arrivals.values(), time.monotonic()]))
    print(f"longest time between heartbeats: {gap:.1f} s")
    assert gap < 2 * HEARTBEAT_SECONDS, "nova-compute missed a heartbeat"


def offer_lazily(admin, host):
    host.configure()
    admin.schedule_on(host)
    image = admin.upload_guest("qcow2")
    host.wait_for_state(image, "lazy")
    return image


def boot(host, image):
    server = Client().create_server(image)
    server.wait_for_boot(host)
    return server


def go_offline(host):
    host.cut_link()
    until("the edge is offline", host.is_offline)


@on_each_backend
@pytest.mark.parametrize("outage", ["edge_killed", "edge_frozen", "link_cut"])
def test_a_first_lazy_boot_falls_back_to_a_download(admin, host, outage):
    admin.set_catalog(NODE)
    image = offer_lazily(admin, host)
    user = Client()
    with contextlib.ExitStack() as cleanup, steady_heartbeat(host):
        # The mount remembers a timeout for 30 s. The next scenario therefore gets a new mount.
        cleanup.callback(host.stop_mount)
        if outage == "edge_killed":
            host.stop("edge")
        elif outage == "edge_frozen":
            host.process("edge").suspend()
            cleanup.callback(host.process("edge").resume)
        else:
            host.cut_link()
        user.create_server(image).wait_for_boot(host)
        assert not host.cache_entry(image).is_symlink()


@on_each_backend
def test_a_guest_that_waits_for_a_chunk_survives_a_kill_of_the_mount(admin, host):
    server = boot(host, offer_lazily(admin, host))
    with steady_heartbeat(host):
        host.cut_link()
        with server.running(host, "verify"):
            wait_for_heartbeats(host)
            until("the guest waits", host.waiting_reads)
            kill_mount(host.process("mount"))
            host.run(f"timeout 60 virsh domblkstat {server.id}")
            host.restore_link()


def kill_mount(process):
    """Kills a process that serves the mount, and returns its standby once that has taken over."""
    (standby,) = until("the mount has a standby", process.children)
    process.kill()
    until("the standby has its own standby", standby.children, interval=0.05)
    return standby


@contextlib.contextmanager
def reading(server, host):
    """Has the guest verify its disk again and again, over a link so slow that it mostly waits for chunks."""
    host.limit_link(10)
    with server.running(host, "(until read -t 0.1; do verify || exit; done; verify)") as terminal:
        yield
        host.restore_link()
        terminal.write(b"\n")


@on_each_backend
def test_a_reading_guest_survives_kills_of_the_mount_and_the_edge(admin, host):
    image = offer_lazily(admin, host)
    server = boot(host, image)
    with steady_heartbeat(host):
        with reading(server, host):
            for _ in range(KILLS):
                standby = kill_mount(host.process("mount"))
                host.stop("edge")
                host.start_glimpse()

                # The standby exits once the new mount has taken over from it.
                standby.wait(timeout=60)

        # The guest still reads through the mount once the link has become a file.
        host.configure(edge_nova='completion_delay = "0s"')
        host.wait_for_state(image, "complete")
        kill_mount(host.process("mount"))
        server.verify_disk(host)


def install(host, binary):
    """Replaces the binary, and restarts the mount and the edge as their units do."""
    shutil.copy(binary, STATE / "bin/next").replace(STATE / "bin/glimpse")
    host.stop_mount()
    host.stop("edge", signal.SIGTERM)
    host.start_glimpse()


@on_each_backend
def test_a_reading_guest_survives_an_upgrade(admin, host, pytestconfig, tmp_path):
    # Older releases need this key, and a raw image.
    host.configure(edge_nova=f'{STAY_LAZY}\ninstances_path = "/var/lib/nova/instances"')
    admin.schedule_on(host)
    current = shutil.copy(STATE / "bin/glimpse", tmp_path)
    install(host, pytestconfig.getoption("--upgrade-from"))
    image = admin.upload_guest("raw")
    host.wait_for_state(image, "lazy")
    server = boot(host, image)
    with steady_heartbeat(host):
        with reading(server, host):
            install(host, current)
        server.act("reboot", type="HARD")
        server.wait_for_boot(host, 2)


@on_each_backend
def test_caching_an_image_in_an_aggregate_fills_it(admin, host):
    host.configure(edge_nova='completion_delay = "0s"')
    image = admin.upload_guest("qcow2")
    host.wait_for_state(image, "lazy")
    created = admin.compute.post("/os-aggregates", json={"aggregate": {"name": str(uuid.uuid4())}})
    aggregate = f"/os-aggregates/{created.json()['aggregate']['id']}"
    admin.compute.post(f"{aggregate}/action", json={"add_host": {"host": host.name}})
    with steady_heartbeat(host):
        assert host.image_state(image) == "lazy"
        admin.compute.post(f"{aggregate}/images", json={"cache": [{"id": image}]})
        host.wait_for_state(image, "complete")
        assert not host.cache_entry(image).is_symlink()


@on_each_backend
def test_a_server_reboots_after_its_kernel_and_ramdisk_were_deleted(admin, host):
    host.configure()
    admin.schedule_on(host)
    with guest_files() as folder:
        # Only the reference to it tells that the raw image is a ramdisk.
        parts = {
            "kernel_id": admin.upload(folder / "kernel", "aki", container_format="aki"),
            "ramdisk_id": admin.upload(folder / "ramdisk", "raw"),
        }
        image = admin.upload(folder / "disk.raw", "raw", os_command_line="console=ttyS0 quiet no_timer_check", **parts)
    host.wait_for_state(image, "lazy")
    entries = [host.cache_entry(part) for part in parts.values()]
    until("neither has a link", lambda: not any(entry.is_symlink() for entry in entries), seconds=60)
    with steady_heartbeat(host):
        server = boot(host, image)
        assert not any(path.is_symlink() for path in (host.instances / server.id).iterdir())
        for part in parts.values():
            admin.image.delete(f"/images/{part}")
        until("the edge has dropped both", lambda: not any(map(host.image_state, parts.values())))
        server.act("reboot", type="HARD")
        server.wait_for_boot(host, 2)


def test_images_cached_for_longer_than_the_grace_boot_offline_with_a_new_token(admin):
    # Nova's API uses this host's edge too.
    host = THREADING
    grace_heartbeats = 4
    settings = f'authorization_ttl = "5s"\noffline_grace = "{grace_heartbeats * HEARTBEAT_SECONDS}s"'
    host.configure(edge=settings, edge_nova=SEED)
    admin.schedule_on(host)
    seeded = admin.upload_guest("raw")
    downloaded = admin.upload_guest("raw", visibility="community")
    host.wait_for_state(seeded, "seeded")
    Client().create_server(downloaded).wait_for("ACTIVE")
    admin.delete_servers()
    wait_for_heartbeats(host, grace_heartbeats + 1)
    with steady_heartbeat(host):
        go_offline(host)
        for server in [Client().create_server(image) for image in (seeded, downloaded)]:
            server.wait_for_boot(host)


def test_a_required_trait_holds_offline_with_a_new_token(admin):
    host = THREADING
    host.configure(edge_nova=SEED)
    admin.schedule_on(host)
    image = admin.upload_guest("raw", **{"trait:HW_CPU_X86_AMD_SEV": "required", "department": "research"})
    host.wait_for_state(image, "seeded")
    record = Client(image_service=EDGE).image.get(f"/images/{image}").json()
    with steady_heartbeat(host):
        go_offline(host)
        user = Client(image_service=EDGE)
        assert user.image.get(f"/images/{image}").json() == record
        server = user.create_server(image).wait_for("ACTIVE", "ERROR")
        assert server["status"] == "ERROR"
        assert "No valid host" in server["fault"]["message"]


@on_each_backend
def test_flat_disks_are_copies_of_the_data(admin, host):
    host.configure(nova="[libvirt]\nimages_type = flat\n")
    admin.schedule_on(host)
    image = admin.upload_guest("raw")
    host.wait_for_state(image, "skipped")
    with steady_heartbeat(host):
        server = boot(host, image)
        assert not (host.instances / server.id / "disk").is_symlink()
        server.verify_disk(host)


@on_each_backend
def test_preallocated_disks_get_no_lazy_image(admin, host):
    host.configure(nova="[DEFAULT]\npreallocate_images = space\n")
    admin.schedule_on(host)
    image = admin.upload_guest("qcow2")
    host.wait_for_state(image, "skipped")
    assert "preallocate_images" in host.run("glimpse doctor -c /etc/glimpse/edge.toml", check=False)
    with steady_heartbeat(host):
        server = boot(host, image)
        assert "io='native'" in host.run(f"virsh dumpxml {server.id}")
        host.cut_link()
        server.verify_disk(host)


def test_rsync_copies_the_data_of_a_deleted_image(admin):
    rsync = "[libvirt]\nremote_filesystem_transport = rsync\n"
    EVENTLET.configure(nova=rsync)
    THREADING.configure(nova=rsync, edge_nova=SKIP)
    admin.schedule_on(EVENTLET)
    image = admin.upload_guest("raw")
    EVENTLET.wait_for_state(image, "skipped")
    with steady_heartbeat(EVENTLET), steady_heartbeat(THREADING):
        server = admin.create_server(image)
        server.wait_for_boot(EVENTLET)
        admin.delete_images()
        admin.schedule_on(THREADING)
        server.act("migrate")
        server.wait_for_boot(THREADING, 2, "VERIFY_RESIZE")
        server.verify_disk(THREADING)
