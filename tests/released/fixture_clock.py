"""Records and checks `clock`, a node whose time has a gap, and `clock-reset`, a Raft log with a reset of the time."""

import time
import tomllib
from datetime import datetime
from pathlib import Path

import dataset
from dataset import DATA, ID, IMAGE
from expectations import expect_data, expect_durable_write, expect_responses
from nodes import Node, poll
from queries import observe_all
from results import StepError
from state_files import OTHER_BOOT_ID, current_boot_id, current_uptime, set_boot, substitute

DAY = 86_400
# Clocks agree if they differ by at most this many seconds.
MAX_SKEW = 10
RESET_QUERIES = [f"admin GET {IMAGE[name]}{suffix}" for name in ("shared", "late") for suffix in ("", "/file")]


def clock_file(node):
    return node.folder / "data/CLOCK"


def set_trusted_time(node, days):
    """Makes a stopped node continue at so many days from now, as if its system clock had been wrong by that much."""
    microseconds = int((time.time() + days * DAY) * 1e6)
    substitute(clock_file(node), r"^time = \d+$", f"time = {microseconds}")


def date_of_new_image(node):
    return datetime.fromisoformat(node.call("POST", "/v2/images", {})["created_at"]).timestamp()


def deleted_ids(node):
    return [image["id"] for image in node.call("GET", "/v2/deleted_images")["images"]]


def find_faketime():
    if library := next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None):
        return str(library)
    raise StepError("libfaketime is not installed")


def add_deleted_image(node, name):
    dataset.add_image(node.start(), name)
    node.call("DELETE", IMAGE[name])
    node.wait_for("the time is saved", clock_file(node).exists).stop()


def record_clock(sandbox):
    """The node deletes one image, runs for 100 days, deletes another, and is then switched off for 100 days."""
    # A registry's time never goes back, so the system clock must be in the past at the first start.
    node = Node(sandbox, "clock")
    node.env |= {"LD_PRELOAD": find_faketime(), "FAKETIME": "-200d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    add_deleted_image(node, "shared")
    node = Node(sandbox, "clock")
    set_trusted_time(node, -100)
    add_deleted_image(node, "kept")

    set_boot(clock_file(node), OTHER_BOOT_ID, 1)
    # After this write, the registry no longer shows that the node was switched off.
    dataset.add_image(node.start(), "late")
    node.wait_for("the gap is saved", lambda: tomllib.loads(clock_file(node).read_text())["trusted"]["gaps"])
    node.stop()
    sandbox.release.pack("clock")


def check_clock(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, WORKERS__REAPER__KEEP_DELETED="50d")
    saved_time = tomllib.loads(clock_file(node).read_text())["trusted"]["time"] / 1e6

    # Within one boot, the node continues from the saved time, whatever the system clock says.
    started_at = current_uptime()
    set_boot(clock_file(node), current_boot_id(), started_at)
    elapsed = date_of_new_image(node.start()) - saved_time
    has_continued = -MAX_SKEW <= elapsed <= current_uptime() - started_at + MAX_SKEW
    results.expect(f"the time continues from the saved one ({elapsed:.0f} s later)", True, has_continued)

    # The recorded gap counts after a reboot too.
    sandbox.reset()
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, WORKERS__REAPER__KEEP_DELETED="50d", WORKERS__REAPER__INTERVAL="100ms").start()
    poll(lambda: ID["shared"] not in deleted_ids(node))
    results.expect("only the days on which the node ran count for keep_deleted", [ID["kept"]], deleted_ids(node))
    node.call("POST", IMAGE["kept"] + "/actions/restore")
    expect_data(results, node, IMAGE["kept"], DATA["kept"])
    expect_durable_write(results, node)


def record_clock_reset(sandbox):
    node = Node(sandbox, "clock-reset").start()
    node.wait_for("the time is saved", clock_file(node).exists).stop()
    set_trusted_time(node, 36_500)
    dataset.add_image(node.start(), "shared")
    node.stop()

    before = node.start().admin("/status").body["registry"]["applied"]
    node.run_json("clock", "reset", "--yes")
    dataset.add_image(node, "late")
    sandbox.release.save("expected/clock-reset.json", observe_all(node, RESET_QUERIES))
    if node.admin("/status").body["registry"]["durable"] > before:
        raise StepError("the tables already have the reset, so the fixture would test no replay")
    node.kill()
    sandbox.release.pack("clock-reset")


def check_clock_reset(results, sandbox, fixture):
    """The tables are a hundred years ahead. Only the replay of the reset brings them back."""
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture).start()
    expect_responses(results, node, fixture)
    ahead = date_of_new_image(node) - time.time()
    results.expect(f"a new image is not dated in the future ({ahead:.0f} s ahead)", True, ahead <= MAX_SKEW)
    expect_durable_write(results, node)
