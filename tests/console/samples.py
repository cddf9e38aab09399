"""Sample images, and the downloads, boots and imports that give the console something to show."""

import math
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

from cloud import Server, connect, send
from rig.web import QuietHandler, WebServer

MIB = 1 << 20
PLATFORM, RESEARCH = "5f1c9d2e7b3a4c8e9a60d41b2c7e8f35", "a83e61b0c94d4f27b5d8e3a1f0726c49"
DEBIAN, IMPORTED = "debian-12-genericcloud-amd64", "fedora-cloud-base-42"

# The name, the owner and the size in MiB.
CATALOG = [
    ("cirros-0.6.3-x86_64", PLATFORM, 5),
    ("rocky-9.6-base", PLATFORM, 24),
    ("pytorch-2.7-cuda-12", RESEARCH, 32),
    ("ubuntu-22.04-server", PLATFORM, 16),
    ("Ubuntu-24.04-server", PLATFORM, 20),
    (DEBIAN, PLATFORM, 48),
]

MARKUP = "<img src=x onerror=\"document.title='taken'\"><script>document.title='taken'</script>"
REORDERING = "invoice\u202egpj.exe\u2066\x1b[31m\nsecond line"
HOSTILE_NAMES = [MARKUP, REORDERING, "W" * 255, "Z" + "\u0336\u0352" * 120, "&amp; ' \" ?id=1#/x %00"]


def create(node: Server, name: str, mebibytes: int = 0, **attributes: Any) -> str:
    """Creates an image. Every eighth and ninth chunk of its data is zeros."""
    record = {"name": name, "disk_format": "raw", "container_format": "bare", "owner": PLATFORM, **attributes}
    image: str = node.api("POST", "/v2/images", record)["id"]
    if mebibytes:
        data = random.Random(name)
        chunks = (bytes(MIB) if index % 9 > 6 else data.randbytes(MIB) for index in range(mebibytes))
        node.api("PUT", f"/v2/images/{image}/file", b"".join(chunks))
    return image


def create_catalog(nodes: list[Server]) -> dict[str, str]:
    """Returns the IDs by name. The edge seeds the first image for Nova."""
    return {
        name: create(nodes[index % 3], name, size, owner=owner, visibility="public", tags=[] if index else ["nova"])
        for index, (name, owner, size) in enumerate(CATALOG)
    }


def create_hostile(node: Server) -> dict[str, str]:
    """Creates images whose text would do harm as markup. They are cached, and the edge seeds them for Nova."""
    images = {}
    for name in HOSTILE_NAMES:
        attributes = {"visibility": "public", "note": name, MARKUP: "in a key"}
        images[name] = create(node, name, 1, owner=name, tags=["nova", MARKUP], **attributes)
        read(node, images[name], 0)
    return images


def create_many(node: Server, count: int, seconds: float) -> int:
    """Creates images named bulk-0000000 and so on, until there are `count` or the time is up. Returns their number."""
    numbers, deadline = iter(range(count)), time.monotonic() + seconds

    def work(_: int) -> int:
        created = 0
        with connect(node.api_port) as connection:
            while time.monotonic() < deadline and (number := next(numbers, None)) is not None:
                send(connection, "POST", "/v2/images", {"name": f"bulk-{number:07}"})
                created += 1
        return created

    with ThreadPoolExecutor(32) as pool:
        return sum(pool.map(work, range(32)))


def read(server: Server, image: str, first_chunk: int, chunks: int = 1) -> None:
    server.api("GET", f"/v2/images/{image}/file", Range=f"bytes={first_chunk * MIB}-{(first_chunk + chunks) * MIB - 1}")


def boot(edge: Server, image: str) -> None:
    """Reads an image as a booting machine does: the start, and then small pieces here and there."""
    for chunk in (0, 3, 1, 12, 5, 13):
        edge.api("GET", f"/v2/images/{image}/file", Range=f"bytes={chunk * MIB}-{chunk * MIB + 4095}")


def run_traffic(servers: list[Server], images: dict[str, str], seconds: float) -> None:
    """Reads ranges at a rate that rises and falls. The Debian image is left alone, so that its chunk map is known."""
    choices, start = random.Random(1), time.monotonic()
    while (elapsed := time.monotonic() - start) < seconds:
        name, _, size = choices.choice(CATALOG[:-1])
        for server in servers:
            read(server, images[name], choices.randrange(1, size - 2), 2)
        time.sleep(0.08 + 0.04 * math.sin(elapsed / 14) + 0.02 * math.sin(elapsed / 5))


@contextmanager
def running_import(node: Server) -> Iterator[None]:
    """Starts an import whose source sends 40 % of its data at once, and the rest slowly until the block ends."""
    done = threading.Event()

    class Source(QuietHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(40 * MIB))
            self.end_headers()
            left = 24 * MIB
            with suppress(OSError):
                self.wfile.write(b"x" * 16 * MIB)
                while not done.wait(1):
                    left -= self.wfile.write(b"x" * 4096)
                self.wfile.write(b"x" * left)

    with WebServer(Source) as source:
        try:
            method = {"name": "web-download", "uri": f"{source.url}/disk"}
            node.api("POST", f"/v2/images/{create(node, IMPORTED)}/import", {"method": method})
            yield
        finally:
            done.set()
