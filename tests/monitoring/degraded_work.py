"""Background work that the healthy members must do while another has a fault: imports, a deletion, a repair, events."""

import base64
import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from degraded_cluster import BALANCER, Member
from degraded_load import IMAGE_BYTES, call, create_image, random_disk
from lab import until
from rig.web import Response, mock

PORT = 8000
LEASE_SECONDS = 10
# The time that the work may take if no lease has to move.
WORK_SECONDS = 15
# The lease of a stopped member has to expire too. A sick member may cost one lease more.
MAX_SECONDS = WORK_SECONDS + 2 * LEASE_SECONDS
# The healthy members have fewer slots than this, so some imports wait long enough for the sick one to see them.
IMPORTS, DOWNLOAD_SECONDS = 6, 2
DATA = random_disk(IMAGE_BYTES)
SETTINGS = f"""
    workers.singleton_lease = "{LEASE_SECONDS}s"
    workers.store_auditor.recheck_delay = "1s"
    workers.store_auditor.checkpoint_interval = "1s"
    import.concurrent_jobs = 3
    import.uri_filter = {{allowed_hosts = ["{BALANCER}"], allowed_ports = [{PORT}]}}
    notifications.uri_filter = {{allowed_hosts = ["{BALANCER}"], allowed_ports = [{PORT}]}}
    notifications.webhooks = [
        {{name = "test", url = "http://{BALANCER}:{PORT}/", secret = "whsec_{base64.b64encode(bytes(32)).decode()}"}},
    ]
"""


class Server:
    """The source of the imports, and the receiver of the notifications."""

    events: ClassVar[set[tuple[str, str]]] = set()

    @classmethod
    def respond(cls, request: Any) -> Response:
        if request.command != "POST":
            time.sleep(DOWNLOAD_SECONDS)
            return 200, {}, DATA
        message = json.loads(request.body)
        # The payload of a failed upload's event is only a message.
        if isinstance(message["payload"], dict):
            cls.events.add((message["event_type"], f"/v2/images/{message['payload'].get('id')}"))
        return 200, {}, b""


class Work:
    """Prepares its images before the fault. It talks to a healthy member directly."""

    def __init__(self, healthy: list[Member]) -> None:
        mock(Server.respond, BALANCER, PORT)
        self.healthy = healthy
        self.call = partial(call, host=healthy[0].address)
        self.imported = [create_image() for _ in range(IMPORTS)]
        self.deleted, self.damaged = (until("both healthy members get a copy", self.upload) for _ in range(2))

    def files(self, path: str) -> list[Path]:
        return [member.disks["store"] / "images" / Path(path).name for member in self.healthy]

    def upload(self) -> str:
        """Returns the path of a new image, or nothing if one of its copies is on the member that will be sick."""
        path = create_image()
        self.call("PUT", f"{path}/file", DATA)
        return path if all(file.exists() for file in self.files(path)) else ""

    def status(self, path: str) -> Any:
        return json.loads(self.call("GET", path))["status"]

    def start_import(self, path: str) -> bool:
        if self.status(path) == "queued":
            method = {"name": "web-download", "uri": f"http://{BALANCER}:{PORT}/disk"}
            self.call("POST", f"{path}/import", json.dumps({"method": method}).encode())
        return True

    def delete(self) -> bool:
        if json.loads(self.call("GET", f"/v2/images?id={Path(self.deleted).name}"))["images"]:
            self.call("DELETE", self.deleted)
        return True

    def run(self, has_fault_begun: Callable[[], object]) -> dict[str, float]:
        """Starts all of the work once the fault is known, and returns the seconds that each kind took."""
        until("the member reports its fault", has_fault_begun, interval=1)
        # A request may still fail while the leadership moves.
        for path in self.imported:
            until("an import is accepted", partial(self.start_import, path))
        until("the image is deleted", self.delete)
        lost = self.files(self.damaged)[0]
        lost.unlink()
        self.healthy[0].glimpse("worker run store-scanner")

        events = {("image.activate", path) for path in self.imported} | {("image.delete", self.deleted)}
        pending: dict[str, Callable[[], bool]] = {
            "imports": lambda: all(self.status(path) == "active" for path in self.imported),
            "deletion": lambda: not any(file.exists() for file in self.files(self.deleted)),
            "repair": lambda: lost.exists() and lost.read_bytes() == DATA,
            "notifications": lambda: events <= Server.events,
        }
        began, seconds = time.monotonic(), {}
        while pending and time.monotonic() < began + MAX_SECONDS:
            for kind, is_done in list(pending.items()):
                if is_done():
                    seconds[kind] = round(time.monotonic() - began, 1)
                    del pending[kind]
            time.sleep(0.5)
        assert not pending, f"not done after {MAX_SECONDS} s: {list(pending)}"

        for path in self.imported:
            assert self.call("GET", f"{path}/file") == DATA, f"{path} has wrong data"
        return seconds


def expect_no_lost_event(created: list[str]) -> None:
    events = {("image.create", path) for path in created}
    until("the creation of every image has been announced", lambda: events <= Server.events)
