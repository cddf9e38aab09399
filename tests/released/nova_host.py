"""Acts as Nova and as the mount towards an edge: reads Nova's image cache, makes disks and asks for chunks."""

import contextlib
import hashlib
import os
import shutil
import socket
import struct
import subprocess
import time

from dataset import MIB
from nodes import TIMEOUT_SECONDS, wait_until
from results import StepError

# The protocol on the edge's socket, from node/nova/src/mount/wire.rs.
OPEN_PREFIX, OPEN_LENGTH = b"GLMT\x01", 64
MESSAGE = struct.Struct("<II")
NEED, NEED_BLOCKS = 1, 3
OPENED, READY, BLOCKS_READY = 1, 3, 5
# The layout of a chunk map, from node/nova/src/mount/chunk_map.rs.
BOOT_ID_OFFSET, MAP_HEADER_LENGTH = 16, 64
# The layout of a block map, from node/nova/src/mount/block_map.rs.
BLOCK_MAP_KEY_LENGTH, BLOCK_MASK = 8, struct.Struct("<H")
# Nova's default is to remove an image that has been unused for a day.
OLD_AGE_SECONDS = 30 * 86_400


def make_old(file):
    """Gives a file a fixed age, so that a check does not depend on how long ago its fixture was recorded."""
    modified = time.time() - OLD_AGE_SECONDS
    os.utime(file, (modified, modified))


class NovaHost:
    """An edge and the instances directory that it fills."""

    def __init__(self, edge, instances):
        self.edge = edge
        self.instances = instances
        self.own = self.instances / ".glimpse"

    def start(self):
        self.edge.start()
        return self

    def report(self):
        return self.edge.admin("/status", with_token=True).body["edge"]["nova"]

    def states(self):
        return {image["id"]: image["state"] for image in self.report()["images"]}

    def entry(self, image_id):
        """Returns the path at which Nova looks for an image."""
        return self.instances / "_base" / hashlib.sha1(image_id.encode()).hexdigest()

    def has_file(self, image_id):
        entry = self.entry(image_id)
        return not entry.is_symlink() and entry.is_file()

    def chunk_map(self, image_id):
        if found := next((self.own / "images").glob(f"{image_id}.*.map"), None):
            return found
        raise StepError(f"image {image_id} has no chunk map")

    def backing_file(self, image_id):
        return self.chunk_map(image_id).with_suffix("")

    def listed_chunks(self, image_id):
        entries = self.chunk_map(image_id).read_bytes()[MAP_HEADER_LENGTH:]
        return [index for index, entry in enumerate(entries) if entry]

    def listed_blocks(self, image_id):
        """Returns the mask of each chunk of which the block map lists a block."""
        masks = self.chunk_map(image_id).with_suffix(".blocks").read_bytes()[BLOCK_MAP_KEY_LENGTH:]
        return {index: mask for index, (mask,) in enumerate(BLOCK_MASK.iter_unpack(masks)) if mask}

    def set_boot_id(self, boot_id):
        """Makes the chunk maps look as if they had been written during that boot of the host."""
        for path in (self.own / "images").glob("*.map"):
            with open(path, "r+b") as file:
                file.seek(BOOT_ID_OFFSET)
                file.write(boot_id.encode())

    def add_disk(self, image_id):
        """Writes the qcow2 header of an instance's disk whose backing file is the image's entry."""
        name, name_offset = str(self.entry(image_id)).encode(), 512
        header = struct.pack(">4sIQI", b"QFI\xfb", 2, name_offset, len(name))
        disk = self.instances / f"instance-of-{image_id}" / "disk"
        disk.parent.mkdir()
        disk.write_bytes(header.ljust(name_offset, b"\0") + name)

    def remove_disk(self, image_id):
        shutil.rmtree(self.instances / f"instance-of-{image_id}")

    def has_data(self, image_id):
        """Returns whether Nova's cache or the edge's own directory has a file of a lazy image."""
        return self.has_file(image_id) or any((self.own / "images").glob(f"{image_id}.*"))

    def begin_boot(self, image_id):
        """Looks a lazy image up, makes a disk from it and reads two chunks. This needs the mount."""
        self.edge.wait_for(f"Nova finds image {image_id}", self.entry(image_id).exists)
        self.add_disk(image_id)
        self.read_chunks(image_id, [0, 3])

    def wait_for_hold(self, image_id):
        state_file = self.chunk_map(image_id).with_suffix(".state")
        self.edge.wait_for("the edge has saved its hold", lambda: b'"token"' in state_file.read_bytes())

    def read_chunks(self, image_id, indexes, blocks=0):
        """Opens a lazy image as the mount does, and returns the given chunks once the edge has supplied them.

        With a mask of `blocks`, it asks only for those of each chunk.
        """
        need, ready = (NEED_BLOCKS | blocks << 16, BLOCKS_READY | blocks << 16) if blocks else (NEED, READY)
        backing_file, chunks = self.backing_file(image_id), []
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as answers:

            def expect_answer(*accepted):
                try:
                    answer = answers.read(MESSAGE.size)
                except TimeoutError:
                    answer = "nothing"
                if answer not in [MESSAGE.pack(*expected) for expected in accepted]:
                    raise StepError(f"the edge answered {answer!r} instead of {accepted[0]} for image {image_id}")

            connection.settimeout(TIMEOUT_SECONDS)
            self.edge.wait_for("the edge listens", lambda: connection.connect_ex(str(self.own / "edge.sock")) == 0)
            connection.sendall((OPEN_PREFIX + backing_file.name.encode()).ljust(OPEN_LENGTH, b"\0"))
            # A mount of 0.2.0 ignores the number, with which an edge says that it also supplies blocks.
            expect_answer((OPENED, 0), (OPENED, 1))
            for index in indexes:
                connection.sendall(MESSAGE.pack(need, index))
                expect_answer((ready, index))
                with open(backing_file, "rb") as file:
                    file.seek(index * MIB)
                    chunks.append(file.read(MIB))
        return chunks

    @contextlib.contextmanager
    def mounted(self, view=None):
        """Runs the real mount, without which an edge offers no new lazy image. It needs FUSE."""
        edge, arguments = self.edge, ["mount", "--nova", "--config", self.edge.config]
        if view:
            arguments += ["--view", view]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "encoding": "utf-8"}
        mount = edge.sandbox.spawn(arguments, cwd=edge.folder, env=edge.env, **pipes)

        def is_mounted():
            if mount.poll() is not None:
                raise StepError(f"`glimpse mount --nova` exited: {mount.stdout.read().strip()}")
            return (view or self.own / "view").is_mount()

        try:
            wait_until("the view is mounted", is_mounted)
            yield
        finally:
            mount.terminate()
            mount.communicate(timeout=TIMEOUT_SECONDS)
