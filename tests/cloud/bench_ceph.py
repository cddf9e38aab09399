"""Measures a volume from a qcow2 image in Ceph, and the making of its raw copy.

Glimpse is compared with Glance, both through Cinder's driver alone and through `openstack volume create`. Only the
latter can use Cinder's image-volume cache. With --large, a volume from a disk of 500 GiB is compared with a small one.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

import ceph_cluster
import controller
import rados
from api import AUTH_URL, DEBIAN, GLANCE, Client, large_debian
from ceph_cluster import ADMIN_CONF, CEPH_NODE, SERVICES, open_disk, raw_copies
from cinder_driver import Cinder, Relay
from machines import CONTROL, STATE, until
from on_ceph import (
    CINDER_FILE,
    SECOND_CINDER_FILE,
    delete_volume,
    restart_cinder_api,
    restart_cinder_volume,
    volume_types,
    wait_until_available,
)

MIB = 2**20
# The system's qemu-img may have no RBD driver.
QEMU_IMG = STATE / "tools/unpacked/usr/bin/qemu-img"
RBD = f"rbd --conf {ADMIN_CONF} --no-progress"
OPENSTACK = (
    f"openstack --os-auth-url {AUTH_URL} --os-username demo --os-password secret --os-project-name demo"
    " --os-user-domain-id default --os-project-domain-id default"
)
# The backend of Cinder that serves each side of the rows that `openstack` times.
BACKENDS = {"Glimpse": "ceph", "Glance": "plain", "Glance with cache": "cached"}
ROW_WIDTH = 42
Result = TypeVar("Result")


class Cost(NamedTuple):
    seconds: float
    api_mib: float
    ceph_mib: float

    def __str__(self) -> str:
        return f"{self.seconds:6.2f} s, {self.api_mib:7.1f} MiB through the API, {self.ceph_mib:7.1f} MiB written"


def make_disk(folder: Path, disk_gib: int, data_mib: int) -> None:
    """Writes disk.raw and disk.qcow2. The data is this machine's programs, which compress as a guest's do."""
    script = f"""
        truncate -s 1M disk.raw
        while tar -cf - /usr 2>/dev/null || (($? < 3)); do :; done | head -c {data_mib}M >>disk.raw
        truncate -s {disk_gib}G disk.raw
        qemu-img convert -c -W -f raw -O qcow2 disk.raw disk.qcow2
    """
    subprocess.run(["bash", "-ec", script], cwd=folder, check=True)


def node_proc_file(name: str) -> Path:
    return Path("/proc", SERVICES.pid_file("ceph-node").read_text(), name)


def node_memory_mib(field: str) -> float:
    status = node_proc_file("status").read_text()
    return int(re.findall(rf"{field}:\s+(\d+) kB", status)[0]) / 1024


class Benchmark:
    def __init__(self, cluster: rados.Rados, folder: Path, gib: int) -> None:
        self.cluster = cluster
        self.folder = folder
        self.relay = {"Glimpse": Relay(f"{CEPH_NODE}/raw"), "Glance": Relay(GLANCE)}
        self.user = {"Glimpse": Client(image_service=CEPH_NODE), "Glance": Client(image_service=GLANCE)}
        self.admin = Client("admin")
        self.gib = gib
        self.cinder = Cinder(folder)
        self.costs: dict[str, list[Cost]] = defaultdict(list)

    def counters(self) -> Cost:
        _, output, _ = self.cluster.osd_command(0, json.dumps({"prefix": "perf dump", "logger": "osd"}), b"")
        relayed = sum(relay.received for relay in self.relay.values())
        return Cost(time.monotonic(), relayed / MIB, json.loads(output)["osd"]["op_in_bytes"] / MIB)

    def measure(self, row: str, action: Callable[[], Result]) -> Result:
        before = self.counters()
        result = action()
        self.costs[row].append(Cost(*(end - start for start, end in zip(before, self.counters(), strict=True))))
        print(f"  {row:{ROW_WIDTH}} {self.costs[row][-1]}")
        return result

    def upload(self, service: str, disk_format: str) -> str:
        # Glance does not tell Cinder's login the locations of a private image.
        return self.user[service].upload(self.folder / f"disk.{disk_format}", disk_format, visibility="community")

    def delete(self, service: str, image: str) -> None:
        self.user[service].image.delete(f"/images/{image}")
        until("the raw copy is removed", lambda: not raw_copies(self.cluster, image))

    def verify(self, path: str) -> None:
        with open_disk(self.cluster, path) as disk, (self.folder / "disk.raw").open("rb") as file:
            for start in range(0, disk.size(), 4 * MIB):
                if disk.read(start, 4 * MIB) != file.read(4 * MIB):
                    sys.exit(f"{path} differs from the disk in the 4 MiB from {start}")
            if file.read(1):
                sys.exit(f"{path} is smaller than the disk")

    def create_volumes(self, service: str, disk_format: str, *rows: str) -> None:
        """Uploads a new image, and at once creates one volume from it for each row."""
        image = self.upload(service, disk_format)
        for row in rows:
            volume = self.measure(row, lambda: self.cinder.create_volume(self.relay[service].url, image, self.gib))
            self.verify(volume)
            CONTROL.run(f"{RBD} rm {volume}")
        self.delete(service, image)

    def start_cinder_volumes(self) -> None:
        """One calls Glimpse. The other calls Glance, and has a backend with the image-volume cache and one without."""
        CINDER_FILE.write_text(f"[DEFAULT]\nglance_api_servers = {self.relay['Glimpse'].url}\n")
        session = self.admin.volume.session
        SECOND_CINDER_FILE.write_text(
            f"[DEFAULT]\nenabled_backends = plain,cached\nglance_api_servers = {self.relay['Glance'].url}\n"
            f"cinder_internal_tenant_project_id = {session.get_project_id()}\n"
            f"cinder_internal_tenant_user_id = {session.get_user_id()}\n"
        )
        restart_cinder_volume(self.admin, "ceph-cinder-volume", "ceph")
        restart_cinder_volume(self.admin, "second-cinder-volume", "plain", "cached")

    def put_into_catalog(self, service: str) -> None:
        """`openstack` and Cinder's API also read the image's record."""
        self.admin.set_catalog(CEPH_NODE if service == "Glimpse" else GLANCE)
        restart_cinder_api()

        # The new API loads code at its first volume from an image, which neither side should pay for.
        (self.folder / "empty.raw").write_bytes(bytes(MIB))
        image = self.user[service].upload(self.folder / "empty.raw", "raw", visibility="community")
        delete_volume(self.admin, self.run_openstack(BACKENDS[service], image))
        self.delete(service, image)

    def run_openstack(self, backend: str, image: str) -> str:
        """Returns once the volume is available."""
        command = f"{OPENSTACK} volume create --type {backend} --size {self.gib} --image {image} -f value -c id bench"
        volume = CONTROL.run(command).strip()
        wait_until_available(self.admin, "volume", volume, interval=0.1)
        return volume

    def order_volumes(self, side: str, disk_format: str, *rows: str) -> None:
        """Works like `create_volumes`, through `openstack` and all of Cinder's services."""
        service = side.split()[0]
        image = self.upload(service, disk_format)
        volumes = []
        for row in rows:
            volumes.append(self.measure(f"openstack, {side}, {row}", lambda: self.run_openstack(BACKENDS[side], image)))
            self.verify(f"volumes/volume-{volumes[-1]}")

        # The cache's volume is a clone of the first volume, and the parent of the later ones.
        cache = self.admin.volume.get(f"/volumes?name=image-{image}").json()["volumes"]
        if len(cache) != (1 if BACKENDS[side] == "cached" else 0):
            sys.exit(f"{side}: Cinder's image-volume cache has {len(cache)} volumes of the image")
        for volume in [*volumes[1:], *(entry["id"] for entry in cache), volumes[0]]:
            delete_volume(self.admin, volume)
        self.delete(service, image)

    def make_copy(self) -> None:
        """A service's request for the locations waits until the copy is made."""
        image = self.upload("Glimpse", "qcow2")
        earlier = node_memory_mib("VmRSS")
        # Resets the peak.
        node_proc_file("clear_refs").write_text("5")
        self.measure("Glimpse, raw copy", lambda: self.cinder.get_locations(self.relay["Glimpse"].url, image))
        print(f"    The node's memory: {earlier:.0f} MiB before, {node_memory_mib('VmHWM'):.0f} MiB at its peak")
        (copy,) = raw_copies(self.cluster, image)
        self.verify(f"images/{copy}")
        self.delete("Glimpse", image)

    def convert_with_qemu(self) -> None:
        command = f"{QEMU_IMG} convert -f qcow2 -O raw {self.folder}/disk.qcow2 rbd:images/converted:id=glimpse"
        self.measure("qemu-img convert", lambda: CONTROL.run(command))
        self.verify("images/converted")
        CONTROL.run(f"{RBD} rm images/converted")

    def compare_sizes(self, large: Path, rounds: int) -> bool:
        """Alternates between volumes from the two Debian disks, whose copies exist. Returns whether they are alike."""
        url, user = self.relay["Glimpse"].url, self.user["Glimpse"]
        disks = {"small disk": (DEBIAN, 4), "500 GiB": (large, 500)}
        images = {row: user.upload(file, "qcow2", visibility="community") for row, (file, _) in disks.items()}

        def have_copies() -> bool:
            return all("glimpse_raw." in str(self.cinder.get_locations(url, image)) for image in images.values())

        # Without the copy, Cinder would download the whole disk.
        until("both raw copies are made", have_copies, seconds=1800, interval=2, ignore=(Exception,))

        for _ in range(1 + rounds):
            for row, (file, gib) in disks.items():
                volume = self.measure(row, partial(self.cinder.create_volume, url, images[row], gib))
                self.verify_start(volume, file)
                CONTROL.run(f"{RBD} rm {volume}")
        for image in images.values():
            self.delete("Glimpse", image)

        # The first round has loaded code and fetched tokens.
        small_costs, large_costs = (self.costs[row][1:] for row in disks)
        large_cost = median(large_costs)
        ratio = large_cost.seconds / median(small_costs).seconds
        return judge(
            [
                ("MiB through the API, 500 GiB", large_cost.api_mib, 1),
                ("MiB written, 500 GiB", large_cost.ceph_mib, 1),
                ("time, 500 GiB / small disk", ratio, 1 + noise(small_costs)),
            ]
        )

    def verify_start(self, path: str, qcow2: Path) -> None:
        """Compares the boot loader and the start of the file system, because all of a large disk would take an hour."""
        CONTROL.run(f"{QEMU_IMG} dd -f qcow2 -O raw bs=1M count=64 if={qcow2} of={self.folder}/start.raw")
        with open_disk(self.cluster, path) as disk:
            if disk.read(0, 64 * MIB) != (self.folder / "start.raw").read_bytes():
                sys.exit(f"{path} differs from {qcow2}")

    def run_round(self) -> None:
        for service in ("Glimpse", "Glance"):
            self.create_volumes(service, "qcow2", f"{service}, first volume", f"{service}, next volume")
            self.create_volumes(service, "raw", f"{service}, raw image")
        self.make_copy()
        self.convert_with_qemu()

        self.put_into_catalog("Glimpse")
        self.order_volumes("Glimpse", "qcow2", "first volume", "next volume")
        self.order_volumes("Glimpse", "raw", "raw image")
        self.put_into_catalog("Glance")
        for side in ("Glance", "Glance with cache"):
            self.order_volumes(side, "qcow2", "first volume", "next volume")


def median(costs: list[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def noise(costs: list[Cost]) -> float:
    """Returns how far the times of the rounds are apart, as a share of their median."""
    times = [cost.seconds for cost in costs]
    return (max(times) - min(times)) / statistics.median(times)


def judge(targets: list[tuple[str, float, float]]) -> bool:
    for what, value, limit in targets:
        print(f"{what}: {value:.3f} (at most {limit:.3g}: {'met' if value <= limit else 'MISSED'})")
    return all(value <= limit for _, value, limit in targets)


def report(costs: dict[str, list[Cost]]) -> bool:
    """Prints the medians, and returns whether they meet the targets."""
    medians = {row: median(samples) for row, samples in costs.items()}
    print("Medians")
    for row, cost in medians.items():
        print(f"  {row:{ROW_WIDTH}} {cost}")

    def time_ratio(row: str, peer: str, limit: float) -> tuple[str, float, float]:
        return f"time, {row} / {peer}", medians[row].seconds / medians[peer].seconds, limit

    def ratio_to_clone(side: str) -> tuple[str, float, float]:
        clone = f"{side}, raw image"
        return time_ratio(f"{side}, next volume", clone, 1 + noise(costs[clone]))

    peers = ("openstack, Glance, first volume", "openstack, Glance with cache, first volume")
    targets = [
        ("MiB through the API, Glimpse, next volume", medians["Glimpse, next volume"].api_mib, 1),
        ("MiB written, Glimpse, next volume", medians["Glimpse, next volume"].ceph_mib, 1),
        ratio_to_clone("Glimpse"),
        time_ratio("Glimpse, next volume", "Glance, next volume", 0.1),
        time_ratio("Glimpse, first volume", "Glance, first volume", 0.5),
        time_ratio("Glimpse, raw copy", "qemu-img convert", 1.3),
        time_ratio("openstack, Glimpse, first volume", min(peers, key=lambda peer: medians[peer].seconds), 0.5),
        ratio_to_clone("openstack, Glimpse"),
    ]
    return judge(targets)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--disk-gib", type=int, default=3, help="the disk's virtual size")
    parser.add_argument("--data-mib", type=int, default=750, help="the data on the disk, before compression")
    parser.add_argument("--large", choices=["ext4", "xfs"], help="compare Debian on 500 GiB with the small one instead")
    options = parser.parse_args()
    if options.rounds < 1 or not 0 < options.data_mib < options.disk_gib * 1024:
        parser.error("--rounds must be at least 1, and the disk must be larger than its data")

    large = large_debian(options.large) if options.large else None
    controller.start_database()
    controller.start_keystone()
    CONTROL.wait_for_port("rabbitmq", 5672)
    controller.start_cinder()
    # Both use the same port.
    CONTROL.stop("glance")
    controller.create_glance_database()
    with (
        ceph_cluster.running(size_gib=20) as cluster,
        volume_types(Client("admin"), *BACKENDS.values()),
        tempfile.TemporaryDirectory(dir=STATE) as name,
    ):
        ceph_cluster.start_node()
        SERVICES.start("ceph-glance")
        SERVICES.wait_for_port("ceph-glance", 9293)
        folder = Path(name)
        benchmark = Benchmark(cluster, folder, options.disk_gib)
        if large:
            return 0 if benchmark.compare_sizes(large, options.rounds) else 1

        make_disk(folder, options.disk_gib, options.data_mib)
        print(f"The disk as compressed qcow2: {(folder / 'disk.qcow2').stat().st_size / MIB:.0f} MiB")

        benchmark.start_cinder_volumes()
        # The first requests load code and fetch tokens, which neither side should pay for.
        print("Warm-up")
        for service in ("Glimpse", "Glance"):
            benchmark.create_volumes(service, "qcow2", service)
        benchmark.costs.clear()
        for number in range(1, options.rounds + 1):
            print(f"Round {number}")
            benchmark.run_round()
    return 0 if report(benchmark.costs) else 1


if __name__ == "__main__":
    sys.exit(main())
