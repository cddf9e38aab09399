"""The node from which the hosts get their images, and a link to it whose rate decides when an image is complete."""

import asyncio
import collections
import contextlib
import hashlib
import json
import os
import re
import struct
import subprocess
import threading
from dataclasses import dataclass

from machine import HERE, TIMEOUT, WITH_PARENT
from rig import nodes, web

MIB = 1 << 20
# The link's rates in bytes per second. At the first, an image takes hours, but no connection times out. The second is
# enough for Nova's first lookup and for a guest's reads.
TRICKLE, SLOW, FAST = 4_000, 200_000, 1_000_000_000


@dataclass(frozen=True)
class Image:
    id: str
    # The raw disk that guests see.
    disk: bytes

    def __repr__(self):
        return f"Image({self.id})"

    @property
    def entry(self):
        return f"/var/lib/nova/instances/_base/{hashlib.sha1(self.id.encode()).hexdigest()}"

    def checksum(self, mib):
        """The checksum of what guest.s reads in that MiB."""
        total = 0
        for word in struct.unpack_from("<8192I", self.disk, mib * MIB + 65536):
            total = (total * 31 + word) % 2**32
        return total


class Node(nodes.Node):
    def __init__(self, binary, directory):
        self.directory = directory
        self.boot_sector = self.assemble_guest()
        super().__init__(binary, directory / "node", {"cache.size": "1GiB"}, prefix=WITH_PARENT)

    def assemble_guest(self):
        subprocess.run(["as", "--32", "-o", "guest.o", HERE / "guest.s"], cwd=self.directory, check=True)
        link = "ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o guest guest.o"
        subprocess.run(link.split(), cwd=self.directory, check=True)
        return (self.directory / "guest").read_bytes()

    def request(self, method, path, body=None, content_type="application/json"):
        return web.request(self.url + path, method, body, content_type, TIMEOUT)

    def publish(self, disk_format, mib):
        """Uploads a bootable image of random data, which no cache can have and the link cannot compress."""
        data = disk = self.boot_sector + os.urandom(mib * MIB - len(self.boot_sector))
        if disk_format != "raw":
            raw, converted = self.directory / "disk.raw", self.directory / "disk.converted"
            raw.write_bytes(disk)
            subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", disk_format, raw, converted], check=True)
            data = converted.read_bytes()

        record = {"name": "guest", "visibility": "public", "disk_format": disk_format, "container_format": "bare"}
        image_id = json.loads(self.request("POST", "/v2/images", json.dumps(record).encode()))["id"]
        self.request("PUT", f"/v2/images/{image_id}/file", data, "application/octet-stream")
        return Image(image_id, disk)

    def delete(self, image):
        self.request("DELETE", f"/v2/images/{image.id}")


class Link:
    """A TCP relay to the node. All responses together get `rate` bytes per second, and with 0 they wait."""

    def __init__(self, node_port):
        self.node_port = node_port
        self.rate = FAST
        # The size of the responses about each image, by its ID.
        self.sent_bytes = collections.Counter()
        self.turn = asyncio.Lock()
        loop = asyncio.new_event_loop()
        self.server = loop.run_until_complete(asyncio.start_server(self.relay, "127.0.0.1", 0))
        self.port = self.server.sockets[0].getsockname()[1]
        threading.Thread(target=loop.run_forever, daemon=True).start()

    @contextlib.contextmanager
    def at_least(self, rate):
        before, self.rate = self.rate, max(self.rate, rate)
        try:
            yield
        finally:
            self.rate = before

    async def relay(self, from_host, to_host):
        from_node, to_node = await asyncio.open_connection("127.0.0.1", self.node_port)
        image_id = None

        async def pass_requests():
            nonlocal image_id
            with contextlib.closing(to_node):
                while data := await from_host.read(MIB):
                    if match := re.match(rb"[A-Z]+ /(?:v2/images/([0-9a-f-]{36}))?", data):
                        image_id = (match[1] or b"").decode()
                    to_node.write(data)
                    await to_node.drain()

        async def pass_responses():
            with contextlib.closing(to_host):
                # Small pieces let a new rate apply within a second.
                while data := await from_node.read(max(self.rate // 10, TRICKLE)):
                    await self.wait_for_turn(len(data))
                    self.sent_bytes[image_id] += len(data)
                    to_host.write(data)
                    await to_host.drain()

        await asyncio.gather(pass_requests(), pass_responses(), return_exceptions=True)

    async def wait_for_turn(self, size):
        async with self.turn:
            while not (rate := self.rate):
                await asyncio.sleep(0.1)
            await asyncio.sleep(min(size / rate, 1))
