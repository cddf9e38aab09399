"""Tempest's compute image tests."""

import os
import re
import subprocess

import pytest
from api import EDGE, NODE
from machines import EVENTLET, SKIP, THREADING

EXPECTED_TESTS = 51


@pytest.mark.parametrize(
    ("route", "host"),
    [
        ("direct", THREADING),
        ("edge", EVENTLET),
        pytest.param("direct", EVENTLET, marks=pytest.mark.full),
        pytest.param("edge", THREADING, marks=pytest.mark.full),
    ],
)
def test_compute_image_tests_pass(admin, route, host, tmp_path):
    if route == "direct":
        host.configure(edge_nova=SKIP)
    else:
        host.configure()
    admin.set_catalog(NODE if route == "direct" else EDGE)
    admin.schedule_on(host)
    # These tests never look into a guest, and one without a system costs almost no CPU time.
    disk = tmp_path / "disk.raw"
    disk.write_bytes(b"no system " * 1024 * 128)
    images = {name: admin.upload(disk, "raw") for name in ("OS_COMPUTE__IMAGE_REF", "OS_COMPUTE__IMAGE_REF_ALT")}
    if route == "edge":
        for image in images.values():
            host.wait_for_state(image, "lazy")

    command = ["python", "-W", "ignore", "-m", "unittest", "discover", "--verbose", "tempest.api.compute.images"]
    done = subprocess.run(command, env=os.environ | images, cwd=tmp_path, capture_output=True, text=True, timeout=1800)
    print(done.stderr)
    assert re.search(rf"Ran {EXPECTED_TESTS} tests in \S+\s+OK\n", done.stderr)
