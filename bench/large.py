#!/usr/bin/env python3
"""Measures whether a range under /raw, and the memory of a node and an edge, grow with the size of a qcow2 disk.

bench/README.md explains the rows. It needs root, /dev/fuse, curl and qemu-img. It exits with 1 if a row misses its
goal.
"""

import argparse
import os
import random
import re
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from threading import Event

from cpu import MIB, Servers, process_seconds, publish, run, until

CLUSTER = 64 << 10
RANGE = 4 << 10
# The part of a disk that one qcow2 table maps.
TABLE_SPAN = 512 * MIB


@dataclass(frozen=True)
class Disk:
    """Has its data at the start, and one cluster in each further 512 MiB, as a large file system's metadata has."""

    gib: int
    data_mib: int

    def __str__(self) -> str:
        return f"{self.data_mib} MiB on {self.gib} GiB"

    def clusters(self) -> list[int]:
        """Returns the offsets of the clusters that have data. The first is empty, so that it looks like no format."""
        end = self.data_mib * MIB
        scattered = [offset for offset in range(0, self.gib << 30, TABLE_SPAN) if offset >= end]
        return [*range(CLUSTER, end, CLUSTER), *scattered]

    def write_qcow2(self, folder: Path) -> Path:
        raw, qcow2 = folder / "disk.raw", folder / "disk.qcow2"
        with raw.open("wb") as file:
            file.truncate(self.gib << 30)
            for offset in self.clusters():
                os.pwrite(file.fileno(), cluster_data(offset), offset)
        run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, qcow2)
        raw.unlink()
        return qcow2


def cluster_data(offset: int) -> bytes:
    return random.Random(offset).randbytes(CLUSTER)


def range_microseconds(pid: int, node: str, path: str, clusters: dict[int, bytes], count: int) -> float:
    """Returns the node's CPU time for a warm range. `clusters` has the first bytes of each cluster by its offset."""
    with closing(HTTPConnection(node.removeprefix("http://"), timeout=120)) as connection:

        def read(offsets: list[int]) -> None:
            for offset in offsets:
                connection.request("GET", path, headers={"Range": f"bytes={offset}-{offset + RANGE - 1}"})
                response = connection.getresponse()
                if response.status != 206 or response.read() != clusters[offset]:
                    sys.exit(f"wrong data at {offset} of {path}, with status {response.status}")

        read([*clusters, *clusters])
        before = process_seconds(pid)
        read(random.Random(1).choices(list(clusters), k=count))
        return (process_seconds(pid) - before) / count * 1e6


def measure_ranges(servers: Servers, disk: Disk, count: int) -> tuple[float, float]:
    """Returns the microseconds of a range under /raw, and of an ordinary range of the same image."""
    pid, node = servers.start_node()
    file = disk.write_qcow2(servers.directory)
    path = f"/v2/images/{publish(node, file)}/file"

    in_disk = {offset: cluster_data(offset)[:RANGE] for offset in disk.clusters()}
    with file.open("rb") as qcow2:
        offsets = range(0, file.stat().st_size - RANGE, CLUSTER)
        in_file = {offset: os.pread(qcow2.fileno(), RANGE, offset) for offset in offsets}
    raw = range_microseconds(pid, node, f"/raw{path}", in_disk, count)
    ordinary = range_microseconds(pid, node, path, in_file, count)
    print(f"{disk}: {raw:.0f} µs for a range under /raw, {ordinary:.0f} µs for an ordinary one", flush=True)
    return raw, ordinary


def sample_peak_mib(pid: int, ended: Event) -> float:
    """Returns the most memory that a process has until `ended`. Mapped files are page cache, and do not count."""
    peak = 0
    while not ended.wait(0.01):
        status = Path(f"/proc/{pid}/status").read_text()
        peak = max(peak, sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+) kB", status))))
    return peak / 1024


def measure_memory(servers: Servers, disk: Disk) -> tuple[float, float]:
    """Returns the peak MiB of a node and of an edge, from the upload until the host has the whole disk."""
    file = disk.write_qcow2(servers.directory)
    pid, node = servers.start_node()
    ended = Event()
    with ThreadPoolExecutor() as pool:
        try:
            node_peak = pool.submit(sample_peak_mib, pid, ended)
            image_id = publish(node, file)
            file.unlink()
            host = servers.start_host("host", node, image_id)
            edge_peak = pool.submit(sample_peak_mib, host.pid, ended)
            with host.entry.open("rb") as guest:
                guest.read(512)
                until("the whole image", lambda: not host.entry.is_symlink(), seconds=1800)
        finally:
            ended.set()

    with host.entry.open("rb") as copy:
        if any(os.pread(copy.fileno(), CLUSTER, offset) != cluster_data(offset) for offset in disk.clusters()):
            sys.exit(f"wrong data in {host.entry}")
    print(f"{disk}: the node has {node_peak.result():.0f} MiB, the edge {edge_peak.result():.0f} MiB", flush=True)
    return node_peak.result(), edge_peak.result()


def judge(what: str, ratio: float, goal: float) -> bool:
    print(f"{what:50}{ratio:6.2f} x  <= {goal} x  {'yes' if ratio <= goal else 'NO'}", flush=True)
    return ratio <= goal


def compare_ranges(binary: Path, folder: Path, divisor: int) -> list[bool]:
    times = []
    for disk in (Disk(2, 64 // divisor), Disk(500 // divisor, 64 // divisor)):
        with Servers(binary, folder) as servers:
            times.append(measure_ranges(servers, disk, 100_000 // divisor))
    (small, small_ordinary), (large, large_ordinary) = times
    return [
        judge("range under /raw, large disk / small disk", large / small, 1.2),
        judge("range under /raw / ordinary range, small disk", small / small_ordinary, 3),
        judge("range under /raw / ordinary range, large disk", large / large_ordinary, 3),
    ]


def compare_memory(binary: Path, folder: Path, divisor: int) -> list[bool]:
    peaks = []
    for gib, data_mib in ((200, 614), (200, 6144), (2048, 614)):
        with Servers(binary, folder) as servers:
            peaks.append(measure_memory(servers, Disk(gib // divisor, data_mib // divisor)))
    results = []
    for name, least, more_data, larger in zip(("node", "edge"), *peaks, strict=True):
        results.append(judge(f"memory of the {name}, ten times the data", more_data / least, 1.5))
        results.append(judge(f"memory of the {name}, ten times the virtual size", larger / least, 1.5))
    return results


def main() -> int:
    rows = {"ranges": compare_ranges, "memory": compare_memory}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="an optimized build of glimpse")
    parser.add_argument("--row", choices=rows, help="measure only this row")
    parser.add_argument("--quick", action="store_true", help="use much smaller disks; do not quote the results")
    options = parser.parse_args()

    results = []
    with tempfile.TemporaryDirectory() as name:
        try:
            for row in [options.row] if options.row else rows:
                results += rows[row](options.binary.resolve(), Path(name), 40 if options.quick else 1)
        except BaseException:
            if (log := Path(name, "servers.log")).exists():
                print(log.read_text()[-4000:], file=sys.stderr)
            raise
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
