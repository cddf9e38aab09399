"""Makes qcow2 images, and controls their downloads by `downloader.py`."""

import struct
import uuid
from multiprocessing.connection import Client

from cloud import run
from uploads import MIB, TIMEOUT_SECONDS, new_request_id

SIZE = 12 * MIB
CLUSTER = 64 << 10
DOWNLOADERS = ("nova-2025.2", "cinder-2025.2", "nova-newest", "cinder-newest")


def partition(flag=0x80, kind=0x83, first=2048):
    return struct.pack("<B3sB3sII", flag, b"\0\2\0", kind, b"\xff" * 3, first, 4096)


def boot_sector(table, start=b""):
    return start.ljust(446, b"\0") + table.ljust(64, b"\0") + b"\x55\xaa"


class Disk:
    """A disk of `size` bytes that begins with `start`, and its compressed qcow2 file. Half of the rest is holes."""

    def __init__(self, work, chance, start, size=SIZE):
        # The data repeats itself, so that each cluster is stored compressed.
        clusters = [start.ljust(CLUSTER, b"\0")]
        for _ in range(size // CLUSTER - 1):
            pieces = [chance.randbytes(1024) * 2 for _ in range(CLUSTER // 2048)]
            clusters.append(chance.choice([b"".join(pieces), bytes(CLUSTER)]))
        self.data = b"".join(clusters)

        raw, qcow2 = work / "source.raw", work / "source.qcow2"
        raw.write_bytes(self.data)
        run("qemu-img", "convert", "-c", "-f", "raw", "-O", "qcow2", raw, qcow2)
        self.file = qcow2.read_bytes()

    def find_compressed_cluster(self, offset):
        """Returns where the file has the first compressed cluster at or after this offset of the disk."""
        (l1_table,) = struct.unpack_from(">Q", self.file, 40)
        l2_table = struct.unpack_from(">Q", self.file, l1_table)[0] % (1 << 56)
        entries = struct.unpack_from(f">{len(self.data) // CLUSTER}Q", self.file, l2_table)
        return next(entry % (1 << 54) for entry in entries[offset // CLUSTER :] if entry >> 62 == 1)


def upload_qcow2(user, file):
    image = user.create("a disk", disk_format="qcow2")
    user.call("PUT", f"/v2/images/{image}/file", 204, data=file, headers={"Content-Type": "application/octet-stream"})
    return image


class Download:
    """One operation of a client, which leaves a raw disk if it succeeds."""

    def __init__(self, client, work, user, endpoint, image, position=None):
        self.name = f"{client} through {endpoint}, paused at {position}"
        self.path = work / f"{uuid.uuid4()}.disk"
        self.is_paused, self.outcome = False, None

        context = {"user_id": user.access.user_id, "project_id": user.project}
        context |= {"auth_token": user.access.auth_token, "request_id": new_request_id()}
        self.downloader = Client(f"\0{client}")
        job = {"image": image, "path": str(self.path), "endpoint": endpoint, "context": context, "position": position}
        self.downloader.send(job)

    def __repr__(self):
        return f"{self.name}: {self.outcome}"

    def receive(self):
        assert self.downloader.poll(TIMEOUT_SECONDS), f"the client hangs: {self}"
        return self.downloader.recv()

    def wait_for_pause(self):
        event = self.receive()
        assert event == "paused", f"the download ended before its pause: {self.name}: {event}"
        self.is_paused = True

    def finish(self):
        """Returns the disk, or `None` if the operation has failed."""
        if self.is_paused:
            self.downloader.send("resume")
        self.outcome = self.receive()
        self.downloader.close()
        print(self)

        disk = None if self.outcome["error"] else self.path.read_bytes()
        self.path.unlink(missing_ok=True)
        return disk

    def require_disk(self, disk):
        is_right = self.finish() == disk.data
        assert is_right, self
