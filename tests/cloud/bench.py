"""Measures how long Debian takes to boot: with an edge, with Glance, and on a host that has the image."""

import argparse
import json
import os
import re
import shutil
import statistics
import sys
import time
from pathlib import Path
from typing import NamedTuple

import controller
from all_images import offer_all_images
from api import DEBIAN, EDGE, GLANCE, NODE, Client, large_debian
from machines import EVENTLET, STATE, THREADING, until

HOST = THREADING
# The first line that systemd prints.
INIT_STARTED = "Welcome to"
# The name of multi-user.target, which systemd prints when all services have started.
SERVICES_STARTED = "Multi-User System"
MAX_SHARE_OF_FILE = 0.25
# A large disk's time until init starts as a multiple of the small one's.
MAX_RATIO_TO_SMALL = 1.25

# In the format of bench/src/rows/headline/figure.rs.
Figure = dict[str, object]


class Disk(NamedTuple):
    name: str
    file: Path
    # The edge's time until init starts as a share of Glance's, by the link's Mbit/s.
    max_time_ratios: dict[int, float]


SMALL = Disk("small disk", DEBIAN, {100: 0.33, 1000: 0.75})


def prepare_disk(kind: str) -> Disk:
    return SMALL if kind == "small" else Disk(f"500 GiB {kind}", large_debian(kind), {1000: 0.1, 10_000: 0.33})


class Boot(NamedTuple):
    # The time until init has started.
    seconds: float
    # The part of the time before QEMU was started.
    nova_seconds: float
    link_bytes: float
    services_seconds: float

    def __str__(self) -> str:
        steps = f"QEMU {self.nova_seconds:4.1f} s, init {self.seconds:4.1f} s"
        return f"{self.services_seconds:5.1f} s ({steps}), {self.link_bytes / 2**20:5.1f} MiB"


def reset_host(admin: Client) -> None:
    admin.delete_servers()
    admin.delete_images()
    HOST.stop("edge")
    HOST.stop_mount()
    for path in (HOST.instances / "_base", HOST.instances / ".glimpse", HOST.root / "lib/glimpse/edge"):
        if path.exists():
            shutil.rmtree(path)


def measure(image: str, mbit: int, earlier_bytes: int) -> Boot:
    user = Client()
    user.compute.get("/flavors")
    HOST.limit_link(mbit)
    os.sync()
    start = time.monotonic()
    server = user.create_server(image, "debian")
    until("QEMU has started", (HOST.instances / server.id / "console.log").exists, seconds=600, interval=0.05)
    nova_seconds = time.monotonic() - start
    until("init has started", lambda: INIT_STARTED in server.console(HOST), seconds=600, interval=0.05)
    seconds, link_bytes = time.monotonic() - start, HOST.link_bytes() - earlier_bytes
    until("all services have started", lambda: SERVICES_STARTED in server.console(HOST), seconds=600, interval=0.05)
    return Boot(seconds, nova_seconds, link_bytes, time.monotonic() - start)


def boot_with_glance(admin: Client, image: str, mbit: int) -> Boot:
    reset_host(admin)
    admin.set_catalog(GLANCE)
    return measure(image, mbit, HOST.link_bytes())


def boot_again(admin: Client, image: str, mbit: int) -> Boot:
    """Boots the image that the previous boot has left in Nova's cache."""
    admin.delete_servers()
    if not HOST.cache_entry(image).is_file():
        sys.exit("Nova has not kept the image")
    return measure(image, mbit, HOST.link_bytes())


def boot_with_edge(admin: Client, disk: Disk, mbit: int) -> Boot:
    reset_host(admin)
    admin.set_catalog(EDGE)
    # A new image has no boot set.
    image = admin.upload(disk.file, "qcow2")
    # What the edge fetches to offer the image counts too.
    earlier_bytes = HOST.link_bytes()
    HOST.configure(edge_nova="")
    HOST.wait_for_state(image, "lazy", seconds=900)
    return measure(image, mbit, earlier_bytes)


def boot_snapshot(admin: Client, image_service: str, mbit: int) -> Boot:
    """A tenant takes a snapshot on the other host, and boots it as soon as it is active."""
    reset_host(admin)
    HOST.restore_link()
    admin.set_catalog(image_service)
    if image_service == NODE:
        offer_all_images(HOST)
    admin.schedule_on(EVENTLET)
    user = Client(image_service=image_service)
    source = user.create_server(user.upload(DEBIAN, "qcow2", visibility="private"), "debian")
    until("init has started", lambda: INIT_STARTED in source.console(EVENTLET), seconds=600)
    source.wait_for("ACTIVE")
    source.act("os-stop")
    source.wait_for("SHUTOFF")

    admin.schedule_on(HOST)
    earlier_bytes = HOST.link_bytes()
    snapshot = source.act("createImage", name="snapshot").json()["image_id"]
    source.wait_for("SHUTOFF", seconds=600)
    boot = measure(snapshot, mbit, earlier_bytes)
    # A download from the node would not have crossed the slow link.
    if image_service == NODE and not HOST.status()["nova"]["boots"]:
        sys.exit("Nova downloaded the snapshot")
    return boot


def compare_snapshots(admin: Client, mbit: int, rounds: int) -> bool:
    print(f"A new snapshot, {mbit} Mbit/s")
    glance: list[Boot] = []
    edge: list[Boot] = []
    for _ in range(rounds):
        glance.append(boot_snapshot(admin, GLANCE, mbit))
        edge.append(boot_snapshot(admin, NODE, mbit))
        print(f"          Glance {glance[-1]}   edge {edge[-1]}")
    return report("time, edge / Glance", median(edge).seconds / median(glance).seconds, SMALL.max_time_ratios[mbit])


def median(boots: list[Boot]) -> Boot:
    return Boot(*map(statistics.median, zip(*boots, strict=True)))


def report(what: str, ratio: float, limit: float) -> bool:
    print(f"  {what}: {ratio:.3f} (at most {limit}: {'met' if ratio <= limit else 'MISSED'})")
    return ratio <= limit


def to_figure(
    what: str, unit: str, limit: float | None, edge: list[float], other: list[float], peer: str = "Glance"
) -> Figure:
    """`edge` has two values for each round."""
    samples = {"first": edge[::2], "second": edge[1::2], "peer": other, "baseline": []}
    goal = None if limit is None else {"at_most": limit}
    return {"what": what, "unit": unit, "peer": peer, "goal": goal, "samples": samples}


def save(figures: list[Figure]) -> None:
    info = Path("/proc/cpuinfo").read_text()
    models = re.findall(r"^model name\t: (.*)", info, re.MULTILINE)
    row = {"processor": f"{len(models)} cores of {models[0]}", "figures": figures}
    (STATE / "log/boots.json").write_text(json.dumps(row, indent=2))


def compare(admin: Client, disk: Disk, glance_image: str, mbit: int, rounds: int, figures: list[Figure]) -> bool:
    """Alternates between the edge and Glance, adds to `figures`, and returns whether the medians meet the targets."""
    conditions = f"{disk.name}, {mbit} Mbit/s" if mbit < 1000 else f"{disk.name}, {mbit // 1000} Gbit/s"
    print(f"{conditions}; the compressed qcow2 file has {disk.file.stat().st_size / 2**20:.0f} MiB")
    glance: list[Boot] = []
    edge: list[Boot] = []
    warm: list[Boot] = []
    small: list[Boot] = []
    for _ in range(rounds):
        glance.append(boot_with_glance(admin, glance_image, mbit))
        warm.append(boot_again(admin, glance_image, mbit))
        edge += [boot_with_edge(admin, disk, mbit), boot_with_edge(admin, disk, mbit)]
        print(f"  Glance {glance[-1]}\n  cached {warm[-1]}\n  edge   {edge[-2]}\n  edge   {edge[-1]}")
        if disk != SMALL:
            small.append(boot_with_edge(admin, SMALL, mbit))
            print(f"  small  {small[-1]}")
    print(f"  median: Glance {median(glance)}   edge {median(edge)}")

    # The README's plot shows the first two figures.
    for peer, boots in (("Glance", glance), ("a host that has the image", warm)):
        ours, theirs = ([boot.services_seconds for boot in side] for side in (edge, boots))
        figures.append(to_figure(f"Boot through an edge, {conditions}", "s", None, ours, theirs, peer))

    results = []
    targets = (("Glance", glance, disk.max_time_ratios[mbit]), ("the small disk", small, MAX_RATIO_TO_SMALL))
    for peer, boots, limit in targets:
        if boots:
            ours, theirs = ([boot.seconds for boot in side] for side in (edge, boots))
            figures.append(to_figure("Of that, until init starts", "s", limit, ours, theirs, peer))
            results.append(report(f"time, edge / {peer}", median(edge).seconds / median(boots).seconds, limit))

    ours, theirs = ([boot.link_bytes / 2**20 for boot in side] for side in (edge, glance))
    figures.append(to_figure("Data on the link until then", "MiB", MAX_SHARE_OF_FILE, ours, theirs))
    results.append(report("bytes, edge / file", median(edge).link_bytes / disk.file.stat().st_size, MAX_SHARE_OF_FILE))
    save(figures)
    return all(results)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--disk", nargs="+", choices=["ext4", "xfs", "small"], default=["ext4"])
    parser.add_argument("--mbit", type=int, nargs="+", help="only these of each disk's rates")
    parser.add_argument("--snapshot", action="store_true", help="boot a tenant's new snapshot of the small disk")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")

    disks = [SMALL] if options.snapshot else [prepare_disk(kind) for kind in options.disk]
    runs = [(disk, mbit) for disk in disks for mbit in disk.max_time_ratios if not options.mbit or mbit in options.mbit]
    if not runs:
        parser.error("--mbit must be 100 or 1000 for the small disk, and 1000 or 10000 for the others")

    controller.start()
    controller.start_glance()
    HOST.configure(edge_nova="")
    EVENTLET.stop("edge")
    admin = Client("admin")
    admin.schedule_on(HOST)
    glance = Client("admin", GLANCE)
    # Nova's first boot loads code and starts helpers, which neither side should pay for.
    admin.set_catalog(NODE)
    Client().create_server(admin.upload_guest("qcow2", visibility="community")).wait_for_boot(HOST)

    figures: list[Figure] = []
    results = []
    for disk, mbit in runs:
        if options.snapshot:
            results.append(compare_snapshots(admin, mbit, options.rounds))
        else:
            glance.delete_images()
            results.append(compare(admin, disk, glance.upload(disk.file, "qcow2"), mbit, options.rounds, figures))
    reset_host(admin)
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
