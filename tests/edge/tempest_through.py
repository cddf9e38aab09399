"""Tempest's image tests against an upstream alone, then against a fresh one through an edge: every test that passes
alone must pass through the edge.

    tempest_through.py --node BINARY --keystone PYTHON --reference VENV --work FOLDER [--upstream NAME]... [--suite NAME]...

Run it with the Python of an environment that has tempest. Upstreams are the reference service and a node, each one
process with two directories for stores, behind a real Keystone. The suites are those of `tests/tempest/run.py`.
"""

import argparse
import contextlib
import os
import re
import sys
from pathlib import Path

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[1:1] = [os.path.join(HERE, "..", name) for name in ("tempest", "differential")]

import disks
import run
import servers
import verdict
from rig.keystone import SERVICE_PASSWORD, Identity, fresh_keystone
from rig.nodes import Node
from rig.web import serve_files

SUITES = ["tempest", "tempest-lax"]
# On SQLite the reference's tasks lose a write now and then, so a test that failed is run again. With a node nothing is:
# an edge that fails by chance shows there.
ATTEMPTS = {"reference": 3, "glimpse": 1}

REFERENCE = """
[DEFAULT]
enabled_backends = store1:file,store2:file,web:http
enabled_import_methods = [glance-direct,web-download,copy-image,glance-download]
do_secure_hash = {strict}
[image_format]
require_image_format_match = {strict}
"""

NODE = """
[[stores]]
name = "web"
type = "http"
[import]
methods = ["glance-direct", "web-download", "copy-image", "glance-download"]
[locations]
do_secure_hash = {strict}
[auth.keystone]
auth_url = "{keystone}"
password = "{password}"
"""

# The reference has one thread: while that is busy it is not away.
EDGE = {"node.keep_free": "0B", "cache.size": "64MiB", "cache.keep_free": "0B", "edge.health_timeout": "1m"}


def reference(folder, options, keystone, strict):
    with open(os.path.join(HERE, "reference.conf")) as file:
        more = (file.read() + REFERENCE).format(keystone=keystone, strict=strict)
    return servers.reference(folder, options.reference, {}, more=more)


def glimpse(folder, options, keystone, strict):
    more = NODE.format(keystone=keystone, strict=strict, password=SERVICE_PASSWORD)
    return servers.node(folder, options.node, more, GLIMPSE_AUTH__MODE="keystone",
                        GLIMPSE_IMAGE_FORMAT__REQUIRE_IMAGE_FORMAT_MATCH=strict)


UPSTREAMS = {"reference": reference, "glimpse": glimpse}


def passing(options, keystone, web, upstream, suite, way, wanted):
    """The names of the tests that pass `alone` or through the `edge`. Prints those of `wanted` that do not."""
    work = servers.fresh(os.path.join(options.work, f"{upstream}-{suite}-{way}"))
    with contextlib.ExitStack() as stack:
        front = UPSTREAMS[upstream](os.path.join(work, upstream), options, keystone, str(suite == "tempest").lower())
        stack.callback(front.stop)
        if way == "edge":
            edge = Node(options.node, Path(work, "edge"), EDGE | {"edge.upstream": front.url})
            front = stack.enter_context(edge.running())
        identity = Identity(keystone)
        identity.register_image_service(front.url)
        run.define_metadata(identity, front.url)
        passed, regex = set(), run.SUITES[suite]
        for attempt in range(1, ATTEMPTS[upstream] + 1):
            done = verdict.results(run.tempest(work, suite, keystone, web, regex, remote=False))
            passed |= {name for name, (status, _) in done.items() if status in ("success", "xfail")}
            if wanted <= passed:
                break
            for name in sorted(wanted - passed):
                print(f"{way}, attempt {attempt}: {name}: {verdict.shorter(done.get(name, ('', 'did not run')))}")
            regex = "|".join(rf"^{re.escape(name)}\b" for name in wanted - passed)
        return passed


def compare(options, keystone, web, upstream, suite):
    """True when the edge loses no test, and the upstream alone none that is expected of one node: two runs in which
    nothing passes are alike, too."""
    expected = {name for name, _ in verdict.names(f"expected/{suite}.pass") if "remote" not in name.lower()}
    alone = passing(options, keystone, web, upstream, suite, "alone", expected)
    through = passing(options, keystone, web, upstream, suite, "edge", alone)
    good = expected <= alone <= through
    print(f"{'' if good else 'FAILED '}{suite} on {upstream}: {len(alone)} pass alone, {len(through)} through the edge",
          flush=True)
    return good


def main():
    options = argparse.ArgumentParser()
    for name in ("--node", "--keystone", "--reference", "--work"):
        options.add_argument(name, required=True, type=os.path.abspath)
    options.add_argument("--upstream", action="append", choices=list(UPSTREAMS))
    options.add_argument("--suite", action="append", choices=SUITES)
    options = options.parse_args()
    disks.make(os.path.join(options.work, "web"))
    good = True
    web = serve_files(os.path.join(options.work, "web"), "HTTP/1.1")
    with web, fresh_keystone(options.keystone, options.work) as keystone:
        for upstream in options.upstream or UPSTREAMS:
            for suite in options.suite or SUITES:
                good = compare(options, keystone, web.url, upstream, suite) and good
    sys.exit(not good)


if __name__ == "__main__":
    main()
