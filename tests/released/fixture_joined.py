"""Records and checks `joined`: a cluster that grew with join tokens, has its own CA and keeps two copies by default."""

import shutil
from datetime import UTC, datetime

import dataset
import ports
from dataset import DATA, ID, PLAIN_NAMES
from expectations import expect_data, expect_new_image, expect_refusal, expect_responses, is_download
from nodes import CLUSTER_ELECTION_TICKS, Node, wait_until
from queries import PLAIN_QUERIES, observe_all

UPLOADED = [name for name in PLAIN_NAMES if name in DATA]


def member(sandbox, number):
    """Returns a node of the cluster. Only the first three are in the fixture, and need its ports."""
    port = ports.require_free(ports.CLUSTER_PORTS[number - 1]) if number <= 3 else sandbox.reserve_port()
    return Node(
        sandbox,
        f"joined/node-{number}",
        "joined.toml",
        NODE__NAME=f"node-{number}",
        CLUSTER__LISTEN=f"127.0.0.1:{port}",
        REGISTRY__ELECTION_TICKS=CLUSTER_ELECTION_TICKS,
    )


def join(node, token, check=True):
    return node.run("cluster", "join", "--token", token, "--config", node.config, check=check)


def voters(node):
    members = node.run_json("cluster", "status", check=False)["nodes"]
    return sorted(member["name"] for member in members if member["role"] in ("leader", "voter"))


def count_copies(nodes, image_id, data):
    files = [node.folder / "data/images" / image_id for node in nodes]
    return sum(file.exists() and file.read_bytes() == data for file in files)


def record_joined(sandbox):
    first, *others = nodes = [member(sandbox, number) for number in (1, 2, 3)]
    used = first.run_json("cluster", "init")["tokens"]
    first.start()
    for node, token in zip(others, used, strict=True):
        join(node, token)
        node.start()
    wait_until("all nodes vote", lambda: len(voters(first)) == 3)
    dataset.add_plain_images(first)
    dataset.wait_until_quiet(first)
    unused = first.run_json("cluster", "token")
    tokens = {"used": used[0], "unused": unused["tokens"][0], "expires_at": unused["expires_at"]}
    sandbox.release.save("expected/joined-tokens.json", tokens)
    sandbox.release.save("expected/joined.json", observe_all(first, PLAIN_QUERIES))
    for node in nodes:
        node.stop()
    sandbox.release.pack("joined")


def expect_two_copies(results, nodes):
    """Stops the node that received the uploads. It has a copy of each image, so the second copies must serve."""
    first, second, _ = nodes
    for name in UPLOADED:
        results.expect(f"the copies of image {name}", 2, count_copies(nodes, ID[name], DATA[name]))
    first.stop()
    wait_until("the remaining nodes have a quorum", lambda: second.request("GET", "/v2/images").status == 200)
    expect_responses(results, second, "joined", is_download)
    expect_responses(results, first.start(), "joined", is_download)


def expect_admission(results, node, token, ca, image):
    join(node, token)
    results.expect(f"{node.folder.name} gets the recorded CA", ca, (node.folder / "data/CLUSTER_CA").read_text())
    expect_data(results, node.start(), *image)


def expect_recorded_tokens(results, node, ca, image):
    """A token lasts ten years at most. After that, the cluster must refuse the unused one as expired."""
    tokens = node.sandbox.release.load("expected/joined-tokens.json")
    if datetime.now(UTC) >= datetime.fromisoformat(tokens["expires_at"]):
        expect_refusal(results, "the expired token", "has expired", join(node, tokens["unused"], check=False))
        return
    expect_refusal(results, "the used token", "already been used", join(node, tokens["used"], check=False))
    expect_admission(results, node, tokens["unused"], ca, image)


def check_joined(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    first, second, third = nodes = [member(sandbox, number) for number in (1, 2, 3)]
    ca = (first.folder / "data/CLUSTER_CA").read_text()
    for node in nodes:
        # A cached chunk would hide a copy that cannot be read.
        shutil.rmtree(node.folder / "data/cache")
        node.spawn()
    for node in nodes:
        expect_responses(results, node.wait_ready(), fixture, lambda query: not is_download(query))
    results.expect("the voters", ["node-1", "node-2", "node-3"], voters(first))
    expect_two_copies(results, nodes)

    path, data = image = expect_new_image(results, second)
    results.expect("the copies of a new image", 2, count_copies(nodes, path.rpartition("/")[2], data))
    expect_admission(results, member(sandbox, 4), third.run_json("cluster", "token")["tokens"][0], ca, image)
    expect_recorded_tokens(results, member(sandbox, 5), ca, image)
