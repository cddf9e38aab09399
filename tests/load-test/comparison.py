"""Installs the deb and follows "Compare Glance with Glimpse" in its manual. Needs root, and Glance's Python.

    comparison.py GLIMPSE HARNESS FOLDER

Glance and then the node serve the same MariaDB database and file store, at the address in a real Keystone's catalog.
The deb is installed into overlays in a private mount namespace, so the machine itself does not change.
"""

import dataclasses
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

TESTS = Path(__file__).resolve().parent.parent
sys.path += [str(TESTS / name) for name in ("history", "differential", "manual")]

from cloud import Cloud, Plan  # noqa: E402
from database import Databases  # noqa: E402
from lab import PASSWORD, Lab, until  # noqa: E402
from markdown import ROOT, read_page  # noqa: E402
from network import SUCCESS, expect, sh  # noqa: E402
from programs import Glance, Node  # noqa: E402

PAGE = "/usr/share/glimpse/manual/docs/load-test.md"
OPERATIONS = ("download", "upload", "list", "show", "update")
PLAN = dataclasses.replace(
    Plan.of(0),
    release=33,
    first_release=33,
    kind="file",
    layout="single",
    engine="mariadb",
    delayed_delete=False,
    shows_locations=False,
    encrypted=False,
)


def install_deb(glimpse, harness):
    options = ["--fast", "--format", "deb", "--binary", glimpse, "--harness", harness, "--output", "packages"]
    subprocess.run([sys.executable, "-B", ROOT / "ops/package/build.py", *options], check=True)
    # An empty /run also hides systemd from the package's scripts.
    sh("""
        mount -t tmpfs tmpfs /run
        for top in etc usr var; do
            mkdir /run/upper-$top /run/work-$top
            mount -t overlay -o lowerdir=/$top,upperdir=/run/upper-$top,workdir=/run/work-$top overlay /$top
        done
        dpkg --force-depends --install packages/*.deb
    """)


def write_clouds_yaml(keystone):
    login = {"auth_url": keystone.url, "username": "alpha", "password": PASSWORD, "project_name": "alpha"}
    login |= {"user_domain_id": "default", "project_domain_id": "default"}
    Path("clouds.yaml").write_text(json.dumps({"clouds": {"mycloud": {"auth": login}}}))


def run_as_operator(command):
    print(f"$ {command}", flush=True)
    environment = {"PATH": "/usr/bin:/bin", "HOME": os.getcwd()}
    code = subprocess.run(command, shell=True, env=environment, timeout=600).returncode
    expect(code in SUCCESS, f"it ends with {code}")


def check_run(cloud, file):
    found = json.loads(Path(file).read_text())
    expect(found["requests"]["succeeded"] == found["requests"]["due"], f"no request failed: {found['failures']}")
    expect(not cloud.database.run("select id from images where deleted = 0"), "no image is left")
    # The node marks its store with a file that is not an image.
    until("a store without images", lambda: set(cloud.contents()) <= {"main/.glimpse-store"})


def main():
    if "--inside" not in sys.argv:
        os.execvp("unshare", ["unshare", "--mount", sys.executable, "-B", *sys.argv, "--inside"])
    expect(os.readlink("/proc/self/ns/mnt") != os.readlink(f"/proc/{os.getppid()}/ns/mnt"), "the mounts are private")

    glimpse, harness, folder = (Path(argument).absolute() for argument in sys.argv[1:4])
    os.chdir(folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "no_proxy": "127.0.0.1", "PYTHONWARNINGS": "ignore"}

    with ExitStack() as stack:
        # The other virtual environments are next to the one that runs this script.
        lab = Lab(stack, Path(sys.prefix).parent, folder, 10600, keep_servers=False)
        glance = Glance(lab, PLAN.release)
        (folder / "cloud").mkdir()
        cloud = Cloud(PLAN, lab, folder / "cloud", Databases(lab).mariadb(glance))
        cloud.write_files(glance.venv)
        service = lab.keystone.create("service", type="image", name="glance")
        url = f"http://127.0.0.1:{cloud.port}"
        lab.keystone.create("endpoint", service_id=service, interface="public", url=url, region_id="RegionOne")
        write_clouds_yaml(lab.keystone)

        install_deb(glimpse, harness)
        blocks = [block for block in read_page(PAGE).blocks if block.heading == "Compare Glance with Glimpse"]
        commands = [line for block in blocks for line in block.text.splitlines()]
        expect(len(commands) == 3, "the page has three commands")

        began = time.monotonic()
        with glance.serving(cloud.etc, cloud.port):
            run_as_operator(commands[0])
            check_run(cloud, "glance.json")

        node = Node(Path("/usr/bin/glimpse"), cloud.etc)
        code, output = node.run("glance-manage", "db_sync")
        expect(code == 0, f"the node prepares the database: {output}")
        with node.serving(crash=False):
            run_as_operator(commands[1])
            check_run(cloud, "glimpse.json")

        run_as_operator(commands[2])
        seconds = time.monotonic() - began
        expect(seconds <= 600, f"the comparison took {seconds:.0f} s, including the switch")

    page = Path("comparison.html").read_text()
    expect("glimpse compared with glance" in page, "the page names both runs")
    expect(all(f"{name}.completion.p50" in page for name in OPERATIONS), "the page compares every kind of request")


if __name__ == "__main__":
    main()
