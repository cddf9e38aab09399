"""Controls the uploads of `uploader.py`, and checks what became of their images."""

import random
import struct
import time
import uuid
from multiprocessing.connection import Client

from cloud import until

MIB = 1 << 20
SIZE = 8 * MIB
CLIENTS = ("nova", "cinder")
# What the records have when the uploads begin. Cinder leaves no mark.
RECORDS = {"nova": {"image_type": "snapshot", "instance_uuid": str(uuid.uuid4()), "min_disk": 1}, "cinder": {}}
# Where an upload meets the fault: before its request, after its headers, in its data, and after its last byte.
POSITIONS = {"before": -1, "start": 0, "middle": SIZE // 2, "end": SIZE}
TIMEOUT_SECONDS = 180


def write_disk(path, repeats_start=False):
    """Writes a partitioned raw disk. The clients read one MiB at a time, and with `repeats_start` each begins alike.

    A node accepts a saved disk that is not a whole number of GiB only with a partition table.
    """
    table = bytes(446) + struct.pack("<4xB3xII", 0x83, 1, 1) + bytes(48) + b"\x55\xaa"
    data = random.Random(path.name)
    if repeats_start:
        start = (table * (MIB // 512))[:-512]
        path.write_bytes(b"".join(start + data.randbytes(512) for _ in range(SIZE // MIB)))
    else:
        path.write_bytes(table + data.randbytes(SIZE - len(table)))
    return path


def new_request_id():
    return f"req-{uuid.uuid4()}"


class Upload:
    """One call of a client, with all its tries."""

    def __init__(self, client, job, position=None):
        self.client, self.job, self.position, self.image = client, job, position, job["image"]
        # The offset in the file at which each try began, and its status or exception.
        self.tries = []
        self.service_token, self.error = None, None
        self.is_paused = self.has_ended = False
        self.uploader = Client(f"\0{client}")
        self.uploader.send(job | {"position": POSITIONS.get(position)})

    def __repr__(self):
        return f"{self.client}, {self.position}, {self.image}: {self.tries} {self.error or ''}"

    def wait_until(self, condition):
        while not self.has_ended and not condition():
            assert self.uploader.poll(TIMEOUT_SECONDS), f"the client hangs: {self}"
            event, value = self.uploader.recv()
            if event == "paused":
                self.is_paused, self.service_token = True, value
            elif event == "tried":
                self.tries.append(value)
            else:
                self.has_ended, self.error = True, value

    def wait_for_pause(self):
        self.wait_until(lambda: self.is_paused)
        assert self.is_paused and not self.tries, f"the upload failed before the fault: {self}"

    def resume(self):
        if self.is_paused:
            self.is_paused = False
            self.uploader.send("resume")

    def finish(self):
        """Lets the client retry as it likes."""
        self.uploader.send("retry")
        self.wait_until(lambda: self.has_ended)
        self.uploader.close()

    def repeat(self, disk, request_id):
        """Makes a new call for the same image, which opens its file again."""
        context = self.job["context"] | {"request_id": request_id}
        upload = Upload(self.client, self.job | {"disk": disk, "context": context})
        upload.finish()
        return upload


class Uploads:
    """An upload by each client for each position. They all wait on the first node when the constructor returns.

    With `is_buffered`, they wait in the proxy instead.
    """

    def __init__(self, site, disk, endpoint, token, is_buffered):
        self.site, self.user, self.disk = site, site.user, disk
        # With a new service token, the other nodes have nothing in their token caches.
        for client in CLIENTS:
            with Client(f"\0{client}") as uploader:
                uploader.send("log out")

        site.send_requests_to(site.nodes[:1])
        self.all = []
        for client in CLIENTS:
            for position in POSITIONS:
                context = {"user_id": self.user.access.user_id, "project_id": self.user.project}
                context |= {"auth_token": token, "request_id": new_request_id()}
                image = self.user.create(f"{client} {position}", **RECORDS[client])
                job = {"image": image, "disk": disk, "endpoint": endpoint, "context": context}
                self.all.append(Upload(client, job, position))

        for upload in self.all:
            upload.wait_for_pause()
        if is_buffered:
            assert not self.saving(), "the proxy has passed an unfinished request on"
            return

        # The clients have only sent their data. The fault must wait until the node has taken it in, and has stored
        # what it notes about it, which a later write to the registry shows.
        until(
            "the uploads have begun",
            lambda: {upload.image for upload in self.at("start", "middle", "end")} <= self.saving(),
        )
        until(
            "the node writes the data", lambda: site.count_growing_files(site.nodes[0]) >= len(self.at("middle", "end"))
        )
        self.user.create("a later write")

    def at(self, *positions):
        return [upload for upload in self.all if upload.position in positions]

    def saving(self):
        return {image["id"] for image in self.user.find(status="saving", limit=100)}

    def end_first_tries(self, running_seconds=None):
        """Resumes the uploads, and returns each position's outcomes. No client can retry before `check`.

        With `running_seconds`, an upload that had begun before the fault may still lack an outcome after that time.
        """
        for upload in self.all:
            upload.resume()

        began = time.monotonic()
        for upload in self.all:
            is_optional = running_seconds and upload.position != "before"
            if not is_optional or upload.uploader.poll(max(began + running_seconds - time.monotonic(), 0)):
                upload.wait_until(lambda upload=upload: upload.tries)
        return {name: {upload.tries[0][1] for upload in self.at(name) if upload.tries} for name in POSITIONS}

    def check(self, can_repeat=("before", "middle")):
        """Lets the clients retry, and requires that each image is whole or not active.

        An image that is not active then gets its data: by the same request from the first byte if its position is
        in `can_repeat`, and otherwise from another file.
        """
        # This is the worst moment for a retry: the fault is over, the images accept data, and another node answers.
        self.site.send_requests_to(self.site.nodes[1:])
        until("no image is saving", lambda: not self.saving(), TIMEOUT_SECONDS)
        for upload in self.all:
            upload.finish()
            print(upload)

        images = {upload: self.user.show(upload.image) for upload in self.all}
        active = [upload for upload, image in images.items() if image["status"] == "active"]
        damaged = [upload for upload in active if not self.user.serves(upload.image, self.disk)]
        assert not damaged, "\n".join(f"active with {images[one]['size']} of {SIZE} bytes: {one}" for one in damaged)

        for upload in self.all:
            if upload in active:
                continue
            assert upload.error, f"the client reported success, but the image is not active: {upload}"
            until("the image is queued", lambda upload=upload: self.user.show(upload.image)["status"] == "queued")
            if upload.position in can_repeat:
                disk, request_id = self.disk, upload.job["context"]["request_id"]
            else:
                disk, request_id = self.site.other_disk, new_request_id()
            repeated = upload.repeat(disk, request_id)
            assert not repeated.error, f"{disk.name} was refused: {repeated}, after {upload}"
            assert self.user.serves(upload.image, disk)
