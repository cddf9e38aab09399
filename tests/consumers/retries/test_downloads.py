"""A disk that Nova or Cinder fetches under `/raw` is right, or the operation fails.

That endpoint gives them no hash, and the clients of 2025.2 accept a body that is shorter than its `Content-Length`.
Each test causes one fault while every client is paused on every route through the server that it concerns. The fault
is over before they continue, so that only the download itself can make them fail. `--seed` chooses the disks and the
positions.
"""

import random
import shutil
from pathlib import Path

import pytest
from downloads import CLUSTER, DOWNLOADERS, SIZE, Disk, Download, boot_sector, partition, upload_qcow2
from servers import BALANCER, EDGE, NGINX, NGINX_TO_BALANCER, NGINX_TO_EDGE

# The servers that a request to each endpoint passes.
ROUTES = {
    BALANCER: {"balancer", "nodes"},
    EDGE: {"edge", "balancer", "nodes"},
    NGINX: {"nginx", "nodes"},
    NGINX_TO_BALANCER: {"nginx", "balancer", "nodes"},
    NGINX_TO_EDGE: {"nginx", "edge", "balancer", "nodes"},
}
BOOT_CODE = b"\xfa" * 64
# Nova refuses all of these as raw disks, but takes them in a qcow2 file.
ODD_STARTS = {
    "hybrid table": boot_sector(partition(kind=0x0C) + partition(0, 0xEE, 1)),
    "empty table": boot_sector(b""),
    "misplaced protective partition": boot_sector(partition(0, 0xEE, 2)),
    "boot loader": boot_sector(BOOT_CODE),
    "NTFS": boot_sector(BOOT_CODE, b"\xeb\x52\x90NTFS    "),
    "kernel": boot_sector(BOOT_CODE) + b"\xeb\x6aHdrS",
    "text and code": b"text\n" * 200 + BOOT_CODE,
}

pytestmark = pytest.mark.usefixtures("downloaders", "small_socket_buffers")


@pytest.fixture
def small_socket_buffers():
    """Keeps the rest of a paused download in the node. The limits apply only to the tests' own network."""
    limits = {path: path.read_text() for path in Path("/proc/sys/net/ipv4").glob("tcp_[rw]mem")}
    for path in limits:
        path.write_text("4096 131072 262144")
    yield
    for path, text in limits.items():
        path.write_text(text)


@pytest.fixture
def chance(request):
    return random.Random(f"{request.config.getoption('--seed')} {request.node.name}")


@pytest.fixture
def disk(site, chance):
    return Disk(site.work, chance, boot_sector(partition()))


def start_downloads(site, image, through="nodes", choose_position=lambda: None):
    return [
        Download(client, site.work, site.user, f"{endpoint}/raw", image, choose_position())
        for endpoint, servers in ROUTES.items()
        if through in servers
        for client in DOWNLOADERS
    ]


def require_failures(downloads):
    """The download itself must fail. A later step might fail only by chance."""
    unnoticed = [download for download in downloads if download.finish() is not None or download.outcome["saw_end"]]
    assert not unnoticed, "\n".join(map(repr, unnoticed))


def test_whole_download(site, disk):
    for download in start_downloads(site, upload_qcow2(site.user, disk.file)):
        download.require_disk(disk)
        assert download.outcome["formats"] == {"raw"}


@pytest.mark.parametrize(
    ("victim", "is_orderly"),
    [("nodes", False), ("nodes", True), ("edge", False), ("edge", True), ("balancer", False), ("nginx", False)],
    ids=["killed nodes", "stopped nodes", "killed edge", "stopped edge", "killed HAProxy", "killed nginx"],
)
def test_cut_download(site, disk, chance, victim, is_orderly):
    image = upload_qcow2(site.user, disk.file)
    downloads = start_downloads(site, image, victim, lambda: chance.randrange(SIZE // 3))
    for download in downloads:
        download.wait_for_pause()

    servers = site.nodes if victim == "nodes" else [getattr(site, victim)]
    for server in servers:
        if is_orderly:
            server.process.terminate()
        else:
            server.kill()
    for server in servers:
        server.process.wait(180)
    site.start()
    require_failures(downloads)


def test_damaged_compressed_cluster(site, disk, chance):
    file = bytearray(disk.file)
    file[disk.find_compressed_cluster(chance.randrange(SIZE // 4, SIZE * 3 // 4))] = 0xFF
    downloads = start_downloads(site, upload_qcow2(site.user, bytes(file)))
    require_failures(downloads)
    assert any(download.outcome["received"] for download in downloads), "no download had begun"


def test_damaged_store(site, disk, chance):
    """The damage is not in the file's first chunk. Without their caches, the nodes must read it."""
    image = upload_qcow2(site.user, disk.file)
    site.user.call("GET", f"/raw/v2/images/{image}", 200)
    offset = disk.find_compressed_cluster(chance.randrange(SIZE * 2 // 3, SIZE * 5 // 6))

    for node in site.nodes:
        node.kill()
        shutil.rmtree(site.work / node.name / "cache")
    for copy in site.store.glob(f"*/{image}"):
        with copy.open("r+b") as file:
            file.seek(offset + 100)
            file.write(chance.randbytes(16))
    site.start()

    downloads = start_downloads(site, image)
    require_failures(downloads)
    assert any(download.outcome["received"] for download in downloads), "no download had begun"


@pytest.mark.parametrize("start", ODD_STARTS)
def test_disk_that_nova_refuses_as_raw(site, chance, start):
    disk = Disk(site.work, chance, ODD_STARTS[start], size=16 * CLUSTER)
    image = upload_qcow2(site.user, disk.file)
    for download in [Download(client, site.work, site.user, f"{BALANCER}/raw", image) for client in DOWNLOADERS]:
        download.require_disk(disk)
