"""What users do through the API. The same operations run against Glance and against the node."""

import hashlib
import socket
from collections.abc import Callable
from typing import Any

import disks
from cloud import Cloud, Image
from lab import until
from servers import Service
from wire import Answer, Peer, Request

DATA = {"Content-Type": "application/octet-stream"}
PATCH = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
TEXTS = ["Debian 12", "  padded ", "Überprüfung 镜像", "a\tb\nc", "50% 'off' \\ \"x\"", "x" * 255, "null", "0"]


class Failed(Exception):
    """A valid request was refused, or its task failed."""


def send(cloud: Cloud, user: str, method: str, path: str, body: object = None, **headers: str) -> Answer:
    headers = {"X-Auth-Token": cloud.lab.keystone.tokens[user], "Content-Type": "application/json", **headers}
    peer = Peer(Service("service", cloud.folder, cloud.port))
    return peer.attempt(Request(user, method, f"/v2{path}", body=body), headers)


class Work:
    """Operations on whichever service is running. `release` is that of the cloud's Glance."""

    def __init__(self, cloud: Cloud, release: int) -> None:
        self.cloud, self.release, self.random = cloud, release, cloud.random
        self.projects = cloud.lab.keystone.projects
        self.connections: list[socket.socket] = []

    def call(self, user: str, method: str, path: str, body: object = None, **headers: str) -> Any:
        answer = send(self.cloud, user, method, path, body, **headers)
        if not 200 <= answer.status < 300:
            text = " ".join(answer.body.decode(errors="replace").split())
            raise Failed(f"{method} {path} returned {answer.status}: {text[:400]}")
        return answer.json()

    def patch(self, image: Image, operation: str, name: str, value: object = None) -> None:
        change = {"op": operation, "path": f"/{name}", "value": value}
        self.call("operator", "PATCH", f"/images/{image.id}", [change], **PATCH)

    def create(self, data: bytes | None = None, **fields: str) -> Image:
        disk_format = self.random.choice(["raw", "raw", "qcow2"])
        if data is None:
            data = disks.raw(self.random) if disk_format == "raw" else disks.qcow2(self.random)
        image = Image(fields.get("id") or self.cloud.new_id(), self.random.choice(["alpha", "beta"]), data)
        record = {
            "id": image.id,
            "name": self.random.choice(TEXTS),
            "disk_format": disk_format,
            "container_format": "bare",
            "min_ram": self.random.choice([0, 512]),
            "tags": self.random.sample(["golden", "lts", "größe"], self.random.randrange(3)),
            "os_distro": "debian",
        }
        self.call(image.owner, "POST", "/images", record | fields)
        self.cloud.images.append(image)
        return image

    def run_task(self, image: Image, user: str, route: str, body: object) -> None:
        """Sends a request that starts a task, and waits until the image is active and no longer locked."""
        database = self.cloud.database
        earlier = {task["id"] for task in database.run("select id from tasks")}
        self.call(user, "POST", f"/images/{image.id}/{route}", body)
        query = "select id, status, message from tasks join task_info on task_id = id"
        tasks: list[dict[str, Any]] = []

        def has_ended() -> bool:
            tasks[:] = [task for task in database.run(query) if task["id"] not in earlier]
            return all(task["status"] in ("success", "failure") for task in tasks)

        until(f"the task of {image.id}", has_ended)
        if any(task["status"] == "failure" for task in tasks):
            raise Failed(f"the task of POST /images/{image.id}/{route} failed: {tasks}")
        lock = "select 1 from image_properties where image_id = ? and name = 'os_glance_import_task' and deleted = 0"
        until(image.id, lambda: self.cloud.status(image) == "active" and not database.run(lock, image.id))

    # Operations on an image without data.

    def upload(self, image: Image) -> None:
        headers = dict(DATA)
        if self.cloud.multi_store and self.random.random() < 0.3:
            headers["X-Image-Meta-Store"] = "second"
        self.call(image.owner, "PUT", f"/images/{image.id}/file", image.data, **headers)

    def stage(self, image: Image) -> None:
        self.call(image.owner, "PUT", f"/images/{image.id}/stage", image.data, **DATA)

    def run_import(self, image: Image, **method: str) -> None:
        body: dict[str, object] = {"method": method}
        if self.cloud.multi_store and self.random.random() < 0.5:
            body["stores"] = ["main", "second"]
        self.run_task(image, image.owner, "import", body)

    def import_staged(self, image: Image) -> None:
        self.run_import(image, name="glance-direct")

    def glance_direct(self, image: Image) -> None:
        self.stage(image)
        self.import_staged(image)

    def web_download(self, image: Image) -> None:
        self.run_import(image, name="web-download", uri=self.cloud.lab.web.publish(f"/{image.id}", image.data))

    def add_location(self, image: Image, url: str) -> None:
        hashes = {"os_hash_algo": "sha512", "os_hash_value": hashlib.sha512(image.data).hexdigest()}
        if self.cloud.plan.shows_locations:
            location: dict[str, object] = {"url": url, "metadata": {}}
            if self.random.random() < 0.5:
                location["validation_data"] = hashes | {"checksum": hashlib.md5(image.data).hexdigest()}
            self.patch(image, "add", "locations/-", location)
        else:
            user = image.owner if url.startswith("http") else "services"
            self.run_task(image, user, "locations", {"url": url, "validation_data": hashes})

    def web_location(self, image: Image) -> None:
        self.add_location(image, self.cloud.lab.web.publish(f"/{image.id}", image.data))

    def store_location(self, image: Image) -> None:
        """Registers data that is already in the store, as Nova does for a snapshot in Ceph."""
        url = self.cloud.store.put(image.id, image.data)
        if self.release >= 33 and self.cloud.store.kind == "s3":
            url = "s3://" + url.partition("@")[2]
        self.add_location(image, url)

    def ways_to_fill(self) -> list[Callable[[Image], None]]:
        ways: list[Callable[[Image], None]] = [self.upload, self.glance_direct, self.web_download]
        # Release 28 accepts locations only in a patch.
        if self.cloud.plan.shows_locations or self.release > 28:
            ways.append(self.web_location)
            # No release accepts a file, or an object in one of several stores if that store is Swift.
            if (
                self.cloud.store.kind in ("rbd", "s3")
                or self.cloud.store.kind == "swift"
                and not self.cloud.multi_store
            ):
                ways.append(self.store_location)
        return ways

    # Operations on an image with data.

    def share(self, image: Image) -> None:
        member = "beta" if image.owner == "alpha" else "alpha"
        members = f"/images/{image.id}/members"
        self.patch(image, "replace", "visibility", "shared")
        if self.projects[member] in str(self.call("operator", "GET", members)):
            self.call("operator", "DELETE", f"{members}/{self.projects[member]}")
            return
        self.call("operator", "POST", members, {"member": self.projects[member]})
        status = self.random.choice(["accepted", "accepted", "rejected", "pending"])
        self.call(member, "PUT", f"{members}/{self.projects[member]}", {"status": status})

    def edit(self, image: Image) -> None:
        changes: list[tuple[str, object]] = [
            ("name", self.random.choice(TEXTS)),
            ("description", self.random.choice(TEXTS)),
            ("visibility", self.random.choice(["public", "community", "private"])),
            ("os_hidden", True),
            ("tags", ["edited", "lts"]),
        ]
        for name, value in self.random.sample(changes, 2):
            self.patch(image, "add", name, value)
        self.patch(image, "add", "hw_disk_bus", "scsi")
        self.patch(image, "remove", "hw_disk_bus")

    def toggle_activation(self, image: Image) -> None:
        action = "deactivate" if self.cloud.status(image) == "active" else "reactivate"
        self.call("operator", "POST", f"/images/{image.id}/actions/{action}")

    def delete(self, image: Image) -> None:
        self.call("operator", "DELETE", f"/images/{image.id}")

    def copy_image(self, image: Image) -> None:
        self.run_task(image, "operator", "import", {"method": {"name": "copy-image"}, "stores": ["second"]})

    def can_copy(self, image: Image) -> bool:
        if not (self.cloud.multi_store and image.readable and self.cloud.status(image) == "active"):
            return False
        # Neither service copies data that contradicts its hashes.
        if "wrong_hashes" in image.events:
            return False
        return not any("second" in (row["meta_data"] or "") for row in self.cloud.database.locations(image.id))

    # Operations that are still running when the service is killed.

    def send_half(self, image: Image, route: str, status: str) -> None:
        connection = socket.create_connection(("127.0.0.1", self.cloud.port))
        self.connections.append(connection)
        head = (
            f"PUT /v2/images/{image.id}/{route} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(image.data)}\r\n"
            f"Content-Type: application/octet-stream\r\nX-Auth-Token: {self.cloud.lab.keystone.tokens[image.owner]}"
        )
        connection.sendall(f"{head}\r\n\r\n".encode() + image.data[: len(image.data) // 2])
        until(f"the status {status}", lambda: self.cloud.status(image) == status)

    def hang_up(self) -> None:
        for connection in self.connections:
            connection.close()

    def interrupted_upload(self, image: Image) -> None:
        self.send_half(image, "file", "saving")

    def interrupted_stage(self, image: Image) -> None:
        self.send_half(image, "stage", "uploading")

    def interrupted_import(self, image: Image) -> None:
        web, path = self.cloud.lab.web, f"/stalled/{image.id}"
        method = {"name": "web-download", "uri": web.publish(path, image.data)}
        self.call(image.owner, "POST", f"/images/{image.id}/import", {"method": method})
        until("the import's download", lambda: path in web.stalled)
