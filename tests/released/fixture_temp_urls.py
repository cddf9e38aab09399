"""Records and checks `temp-urls`: a node with two key files, and a temporary URL that was signed with each."""

import json

import dataset
from dataset import DATA, ID
from nodes import Node, send
from queries import sha256

KEY_FILES = ("old.key", "new.key")
LIFETIME = "36500d"


def signing_node(sandbox, key_files=KEY_FILES, **settings):
    return Node(
        sandbox,
        "temp-urls",
        API__TEMP_URLS__KEY_FILES=json.dumps(key_files),
        API__TEMP_URLS__MAX_LIFETIME=LIFETIME,
        API__TEMP_URLS__PROJECT_ID="alice",
        **settings,
    )


def start_with_keys(sandbox):
    """Starts a new node that needs no login, with a private image of the project for which the URLs act."""
    node = signing_node(sandbox, AUTH__MODE="none")
    for name in KEY_FILES:
        (node.folder / name).write_text(f"the test key in {name}\n")
    dataset.add_image(node.start(), "shared", owner="alice", visibility="private")
    return node


def record_temp_urls(sandbox):
    node, paths = start_with_keys(sandbox), {}
    for name in KEY_FILES:
        signed = node.run_json("image", "url", ID["shared"], "--key-file", name, "--expires", LIFETIME)
        paths[name] = signed["url"].removeprefix(node.url)
    node.stop()
    sandbox.release.save("expected/temp-urls.json", paths)
    sandbox.release.pack("temp-urls")


def check_temp_urls(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    paths = sandbox.release.load("expected/temp-urls.json")
    node = signing_node(sandbox).start()
    for name, path in paths.items():
        status, _, body = send(node.port, "GET", path)
        results.expect(f"the URL of {name}", sha256(DATA["shared"]), sha256(body) if status == 200 else status)
        other = send(node.port, "GET", path.replace(ID["shared"], ID["plain"]))
        results.expect(f"the signature of {name} for another image", 401, other.status)
    node.stop()

    node = signing_node(sandbox, ["new.key"]).start()
    statuses = {name: send(node.port, "HEAD", path).status for name, path in paths.items()}
    results.expect("the URLs after the old key is removed", {"old.key": 401, "new.key": 200}, statuses)
