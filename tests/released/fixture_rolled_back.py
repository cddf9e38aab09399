"""Records and checks clusters that have excluded a member, because it ran on an older copy of its data directory.

In `rolled-back`, only one node's file `MEMBERS` has that finding. In `rolled-back-shared`, the registry has it too.
"""

import re
import shutil

import dataset
from expectations import expect_new_image, expect_responses
from nodes import cluster_node, poll, start_cluster, wait_until
from queries import observe_all
from state_files import substitute

QUERIES = [f"admin GET {dataset.IMAGE['queued']}"]
# The table with a finding in `MEMBERS`. The group is the name of the process that was refused.
FINDING = r'^\[members\.rollback\]\n(?:\w+ = \d+\n)+incarnation = "(\w+)"\n'


def members_file(node):
    return node.folder / "data/MEMBERS"


def refused_process(node):
    found = re.search(FINDING, members_file(node).read_text(), re.MULTILINE)
    return found and found[1]


def record_rolled_back(sandbox):
    first, second, third = start_cluster(sandbox)
    data, copy = second.folder / "data", sandbox.root / "copy"
    second.stop()
    shutil.copytree(data, copy)
    second.start()

    # Without the first node, the second must acknowledge this write, and the third cannot share its finding.
    first.stop()
    wait_until("two nodes have a quorum", lambda: third.request("GET", "/v2/images").status == 200)
    dataset.add_image(third, "queued", upload=False)
    sandbox.release.save("expected/rolled-back.json", observe_all(third, QUERIES))
    second.kill()
    shutil.rmtree(data)
    copy.rename(data)
    second.spawn()
    wait_until("the third node has refused the second", lambda: refused_process(third))
    second.kill()
    third.stop()
    sandbox.release.pack("rolled-back", "cluster")

    first.spawn()
    third.start()
    wait_until("the first node has read the finding in the registry", lambda: refused_process(first))
    first.stop()
    third.stop()
    sandbox.release.pack("rolled-back-shared", "cluster")


def check_rolled_back(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    first, second, third = (cluster_node(sandbox, number) for number in (1, 2, 3))
    process = refused_process(third)
    if fixture == "rolled-back-shared":
        substitute(members_file(third), FINDING, "")
    third.spawn().wait_for("the node has the finding", lambda: process in members_file(third).read_text())

    # A node without the finding would accept the next start of the member, and the two would have a quorum.
    second.spawn()

    def is_refused():
        return "rolled back" in third.run("status", "--config", third.config, check=False).stdout

    poll(lambda: is_refused() or third.admin("/ready").status == 200)
    results.expect("the member is refused", True, is_refused())
    results.expect("the readiness of a node whose only peer is that member", 503, third.admin("/ready").status)

    second.kill()
    expect_responses(results, first.start(), "rolled-back")
    expect_new_image(results, third.wait_ready())
    results.expect("the other node has the finding", True, poll(lambda: process in members_file(first).read_text()))
