#!/usr/bin/env python3
"""Measures what offering many images to Nova costs an edge and its mount. Needs root and FUSE.

Exits with 1 if an offer fetches image data, the idle edge needs 1 % of a core, or the baseline's ratio is missed.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rig import waiting
from rig.ports import free_address
from rig.web import request

MAX_CPU_RATIO = 0.02
MAX_IDLE_SHARE = 0.01
TIMEOUT_SECONDS = 900
IMAGE_BYTES = 4096

until = partial(waiting.until, seconds=TIMEOUT_SECONDS, interval=0.25, ignore=(OSError,))
call = partial(request, timeout=60)


class Server(NamedTuple):
    pid: int
    api: str
    admin: str


class Host(NamedTuple):
    pids: list[int]
    base: Path

    def cpu_seconds(self) -> float:
        stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids]
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def wait_for_links(self, count: int) -> None:
        until(f"{count} images have links", lambda: len(list(self.base.iterdir())) == count)


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[int]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


@contextlib.contextmanager
def serving(binary: str, folder: Path, settings: str = "") -> Iterator[Server]:
    api, admin, config = free_address(), free_address(), folder / "glimpse.toml"
    config.write_text(
        f"node.data_dir = '{folder}/data'\napi.listen = '{api}'\nadmin.listen = '{admin}'\n"
        f"cache.size = '256MiB'\nlog.level = 'error'\n{settings}"
    )
    with running(binary, "serve", "--config", config) as pid:
        until("the API responds", lambda: call(f"http://{api}/versions"))
        yield Server(pid, f"http://{api}", f"http://{admin}")


@contextlib.contextmanager
def compute_host(binary: str, folder: Path, upstream: Server) -> Iterator[Host]:
    instances = folder / "instances"
    instances.mkdir(0o755, parents=True)
    settings = (
        f"[edge]\nupstream = '{upstream.api}'\n[edge.nova]\ninstances_path = '{instances}'\nnova_config = ''\n"
        "images = [{ visibility = ['public', 'community', 'shared', 'private'] }]\n"
    )
    (folder / "mount.toml").write_text(f"log.level = 'error'\n{settings}")
    with running(binary, "mount", "--nova", "--config", folder / "mount.toml") as mount:
        until("the view is mounted", (instances / ".glimpse/view").is_mount)
        with serving(binary, folder, settings) as edge:
            yield Host([edge.pid, mount], instances / "_base")


def upload(node: Server, count: int) -> None:
    record = {"name": "snapshot", "disk_format": "raw", "container_format": "bare", "visibility": "private"}

    def upload_one(_: int) -> None:
        image = json.loads(call(f"{node.api}/v2/images", "POST", json.dumps(record).encode()))["id"]
        data = os.urandom(IMAGE_BYTES // 2).hex().encode()
        call(f"{node.api}/v2/images/{image}/file", "PUT", data, "application/octet-stream")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(upload_one, range(count)))


def data_requests(node: Server) -> int:
    """Returns the number of requests for image data or manifests, including uploads."""
    pattern = r'^http_requests_total\{.*/(?:file|chunks|manifest)".* (\d+)$'
    return sum(map(int, re.findall(pattern, call(f"{node.admin}/metrics").decode(), re.MULTILINE)))


def measure_offers(host: Host, count: int) -> float:
    """Returns the CPU seconds for each image, including the start of both processes."""
    host.wait_for_links(count)
    seconds = host.cpu_seconds()
    print(f"{count} offers: {seconds:.2f} CPU s, {seconds / count * 1000:.3f} ms each")
    return seconds / count


def measure_use(host: Host, node: Server, count: int) -> None:
    start, before = time.monotonic(), data_requests(node)
    found = sum(entry.is_file() for entry in host.base.iterdir())
    requests = data_requests(node) - before
    print(f"scan as by Nova's cache manager: {time.monotonic() - start:.1f} s, {found} found, {requests} data requests")

    upload(node, 1)
    start = time.monotonic()
    host.wait_for_links(count + 1)
    print(f"a new image has its link after {time.monotonic() - start:.1f} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--images", type=int, default=20_000)
    parser.add_argument("--idle-seconds", type=int, default=660, help="the default includes one full listing")
    parser.add_argument("--baseline", help="an older binary to compare with")
    parser.add_argument("--baseline-images", type=int, default=500)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, serving(options.binary, Path(folder)) as node:
        first = min(options.baseline_images, options.images)
        upload(node, first)
        limit = float("inf")
        if options.baseline:
            with compute_host(options.baseline, Path(folder, "baseline"), node) as host:
                limit = MAX_CPU_RATIO * measure_offers(host, first)
            print(f"target: at most {limit * 1000:.3f} ms each")

        upload(node, options.images - first)
        before = data_requests(node)
        if before < options.images:
            sys.exit("the node's metrics do not show the uploads")
        with compute_host(options.binary, Path(folder, "host"), node) as host:
            cost = measure_offers(host, options.images)
            start = host.cpu_seconds()
            time.sleep(options.idle_seconds)
            idle = (host.cpu_seconds() - start) / options.idle_seconds
            requests = data_requests(node) - before
            print(f"idle: {idle:.2%} of a core; data requests so far: {requests}")
            measure_use(host, node, options.images)
    return 0 if cost <= limit and idle < MAX_IDLE_SHARE and requests == 0 else 1


if __name__ == "__main__":
    sys.exit(main())
