"""Cinder sees one format throughout an operation, while an upgrade revises which images are raw under `/raw`."""

import random
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from cloud import User, run
from downloads import CLUSTER, DOWNLOADERS, Disk, Download, boot_sector, upload_qcow2
from rig.processes import Server
from servers import START_SECONDS

ENDPOINT = "http://127.0.0.40:9292"
CONFIG = """
[node]
data_dir = "{work}/data"
[api]
listen = "127.0.0.40:9292"
[admin]
listen = "127.0.0.40:9293"
[auth]
mode = "none"
[cache]
size = "128MiB"
memory = "64MiB"
"""


class Node:
    """A single node whose clock the test can move."""

    def __init__(self, work, faketime):
        self.work, self.faketime = work, faketime
        self.config, self.clock = work / "node.toml", work / "clock"
        self.config.write_text(CONFIG.format(work=work))
        self.clock.write_text("+0")
        self.binary = self.server = None

    def run_version(self, binary):
        self.stop()
        fake_clock = [f"LD_PRELOAD={self.faketime}", f"FAKETIME_TIMESTAMP_FILE={self.clock}"]
        fake_clock += ["FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"]
        command = ["env", *fake_clock, binary, "serve", "--config", self.config]
        self.binary = binary
        self.server = Server(command, self.work / "node.log", "http://127.0.0.40:9293/ready")
        self.server.start()
        self.server.wait_until_ready(START_SECONDS)

    def move_time(self, user, minutes):
        following = self.work / "clock.next"
        following.write_text(f"+{minutes}m")
        following.replace(self.clock)
        run(self.binary, "clock", "reset", "--yes", "--config", self.config)
        created = datetime.fromisoformat(user.show(user.create("a date"))["created_at"])
        assert created > datetime.now(UTC) + timedelta(minutes=minutes - 1)

    def stop(self):
        if self.server:
            self.server.process.terminate()
            self.server.process.wait(180)


@pytest.fixture
def node(pytestconfig, tmp_path):
    if not pytestconfig.getoption("--before"):
        pytest.skip("needs the last release: cargo xtask test --stage retries --full")
    node = Node(tmp_path, pytestconfig.getoption("--faketime"))
    node.run_version(pytestconfig.getoption("--before").absolute())
    yield node
    node.stop()


def test_format_changes_only_between_operations(pytestconfig, accounts, downloaders, node):
    user = User(SimpleNamespace(accounts=accounts, endpoint=ENDPOINT), "alice")
    disk = Disk(node.work, random.Random(0), boot_sector(b""), size=16 * CLUSTER)
    image = upload_qcow2(user, disk.file)

    def start(client, position=None):
        return Download(client, node.work, user, f"{ENDPOINT}/raw", image, position)

    refused = start("nova-newest")
    assert refused.finish() is None and "safety check" in refused.outcome["error"], refused

    # Each operation has read the record, and waits before its download. The first one spans the upgrade.
    for minutes, client in [(10, "cinder-2025.2"), (20, "cinder-newest"), (30, "cinder-2025.2")]:
        download = start(client, position=-1)
        download.wait_for_pause()
        if minutes == 10:
            node.run_version(pytestconfig.getoption("--node").absolute())
        node.move_time(user, minutes)
        download.require_disk(disk)
        assert download.outcome["formats"] == {"raw"}

    node.move_time(user, 50)
    for download in [start(client) for client in DOWNLOADERS]:
        download.require_disk(disk)
        assert download.outcome["formats"] == {"qcow2"}
