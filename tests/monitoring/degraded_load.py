"""Clients that list, show, upload, download and delete images through the load balancer. They never retry."""

import http.client
import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass

from degraded_cluster import BALANCER

# A request that makes no progress for this many seconds has failed.
TIMEOUT = 20
IMAGE_BYTES = 256 << 10
NEW_IMAGE = json.dumps({"disk_format": "raw", "container_format": "bare"}).encode()


def call(method: str, path: str, body: bytes | None = None, timeout: int = TIMEOUT, host: str = BALANCER) -> bytes:
    kind = "application/octet-stream" if method == "PUT" else "application/json"
    with closing(http.client.HTTPConnection(host, 9292, timeout)) as connection:
        try:
            connection.request(method, path, body, {"X-Auth-Token": "user", "Content-Type": kind})
            response = connection.getresponse()
            data = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise OSError(f"{method} {path}: {error!r}") from None
    if response.status >= 300:
        raise OSError(f"{method} {path}: {response.status} {data[:300]!r}")
    return data


def create_image() -> str:
    return str(json.loads(call("POST", "/v2/images", NEW_IMAGE))["self"])


def random_disk(size: int) -> bytes:
    """The zeros keep the data from looking like another disk format."""
    return bytes(4096) + os.urandom(size - 4096)


@dataclass
class Result:
    started: float
    error: str | None
    has_ended: bool = False


class Load:
    def __init__(self, clients: int, pause: float) -> None:
        # Most of these are first read after the fault has begun, so they come from a store.
        self.images = [(create_image(), random_disk(IMAGE_BYTES)) for _ in range(40)]
        for path, data in self.images:
            call("PUT", f"{path}/file", data)
        self.results: list[Result] = []
        self.created: list[str] = []
        self.pause = pause
        self.stopping = threading.Event()
        pool = ThreadPoolExecutor(clients)
        self.clients = [pool.submit(self.run_client) for _ in range(clients)]

    def send(self, method: str, path: str, body: bytes | None = None) -> bytes:
        self.stopping.wait(self.pause)
        result = Result(time.monotonic(), None)
        self.results.append(result)
        try:
            return call(method, path, body)
        except OSError as error:
            result.error = str(error)
            raise
        finally:
            result.has_ended = True

    def run_client(self) -> None:
        while not self.stopping.is_set():
            try:
                path, data = random.choice(self.images)
                self.send("GET", "/v2/images?limit=5")
                self.send("GET", path)
                assert self.send("GET", f"{path}/file") == data, f"{path} has wrong data"

                path, data = json.loads(self.send("POST", "/v2/images", NEW_IMAGE))["self"], random_disk(IMAGE_BYTES)
                self.created.append(path)
                self.send("PUT", f"{path}/file", data)
                assert self.send("GET", f"{path}/file") == data, f"{path} has wrong data"
                self.send("DELETE", path)
            except OSError:
                self.stopping.wait(0.1)

    def stop(self) -> None:
        """Waits for the running requests, after which the results are final."""
        self.stopping.set()
        for client in self.clients:
            client.result()

    def between(self, start: float, end: float) -> list[Result]:
        return [result for result in self.results if start <= result.started < end]

    def successes_in_a_row(self, start: float) -> int:
        """Counts the requests since `start` and the last failure, up to the first one that is still running."""
        count = 0
        for result in self.between(start, time.monotonic()):
            if not result.has_ended:
                break
            count = 0 if result.error else count + 1
        return count


def try_each_kind_of_request(rounds: int = 6) -> dict[str, str]:
    """Returns whether reads, changes and uploads "work", "may_fail" or "fail". The rounds reach every member."""
    outcomes: dict[str, set[bool]] = {"reads": set(), "changes": set(), "uploads": set()}

    def attempt(kind: str, method: str, path: str, body: bytes | None = None) -> bytes | None:
        try:
            response = call(method, path, body)
        except OSError:
            response = None
        outcomes[kind].add(response is not None)
        return response

    # Each kind is repeated in a row, so that the balancer's rotation cannot always send one of them to the same member.
    created = [attempt("changes", "POST", "/v2/images", NEW_IMAGE) for _ in range(rounds)]
    paths = [json.loads(record)["self"] for record in created if record]
    stored = [it for it in paths if attempt("uploads", "PUT", f"{it}/file", random_disk(IMAGE_BYTES)) is not None]
    for path in ["/v2/images?limit=5"] * rounds + [f"{it}/file" for it in stored]:
        attempt("reads", "GET", path)
    for path in paths:
        attempt("changes", "DELETE", path)
    return {kind: "fail" if True not in it else "may_fail" if False in it else "work" for kind, it in outcomes.items()}
