"""Starts a real Ceph, and saves and restores the RADOS objects of its pool."""

import json
import subprocess

from nodes import TIMEOUT_SECONDS
from ports import CEPH_PORT
from results import StepError

# Locations contain the ID of their cluster, so every run must use the one of the recording.
FSID = "3c8431c5-0000-4000-8000-000000000001"


class CephPool:
    """The pool `images` of a new cluster, which runs until the sandbox closes."""

    def __init__(self, sandbox):
        # A manager would create a pool of its own and so change this pool's number, by which clones name their parent.
        sandbox.start_server("ceph", CEPH_PORT=str(CEPH_PORT), CEPH_FSID=FSID, CEPH_MGR="0", CEPH_RGW="0")
        self.folder = sandbox.root / "servers/ceph"

    def run(self, program, *arguments):
        """Runs one of Ceph's commands as its admin, and returns the output."""
        command = [program, "--conf", self.folder / "ceph.conf", *arguments]
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS)
        if done.returncode:
            raise StepError(f"`{program} {arguments[0]}` failed: {done.stderr.decode().strip()}")
        return done.stdout

    def store(self):
        """Returns the pool as an entry of the STORES setting."""
        rbd = f'{{ceph_conf = "{self.folder}/client.conf", user = "image"}}'
        return f'{{name = "ceph", type = "rbd", default = false, rbd = {rbd}}}'

    def image_names(self):
        return sorted(json.loads(self.run("rbd", "ls", "images", "--format", "json")))

    def read(self, name):
        return self.run("rbd", "export", f"images/{name}", "-")

    def last_snapshot_id(self):
        return json.loads(self.run("ceph", "osd", "pool", "ls", "detail", "--format", "json"))[0]["snap_seq"]

    def save(self, folder):
        """`rbd export` would not do: it loses the IDs of the RBD images, by which a node recognizes its raw copies."""
        folder.mkdir()
        self.run("rados", "export", folder / "objects", "--pool", "images")
        (folder / "last-snapshot-id").write_text(f"{self.last_snapshot_id()}\n")

    def restore(self, folder):
        # The monitor must have given out the IDs of the saved snapshots. It counts them for the whole pool, so an image
        # in another namespace can use them up without being seen.
        self.run("rbd", "namespace", "create", "images/other")
        self.run("rbd", "create", "images/other/filler", "--size", "1M")
        while (last := self.last_snapshot_id()) < int((folder / "last-snapshot-id").read_text()):
            self.run("rbd", "snap", "create", f"images/other/filler@after-{last}")
        self.run("rados", "import", folder / "objects", "--pool", "images")
