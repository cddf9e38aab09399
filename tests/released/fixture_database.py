"""Records and checks what nodes on a database store: `node-keys`, `lost-changes` and `reaper-leases`."""

import contextlib
import sqlite3
import time

import dataset
import ports
from dataset import DATA, ID, IMAGE
from expectations import expect_data, expect_new_image
from fixture_retained import wait_for_reaper
from nodes import Node, poll
from results import StepError

# With these, the reaper removes at once whatever it may.
EAGER_REAPER = {
    "WORKERS__REAPER__KEEP_DELETED": "0s",
    "WORKERS__REAPER__INTERVAL": "100ms",
    "WORKERS__REAPER__SWEEP_INTERVAL": "200ms",
    "WORKERS__REAPER__ORPHAN_GRACE": "1ms",
}


def database_node(sandbox, fixture, name, store="local", **settings):
    """Returns a node that has a store in its data directory, and shares a database with the fixture's other nodes."""
    return Node(
        sandbox,
        f"{fixture}/{name}",
        "sqlite.toml",
        NODE__NAME=name,
        REGISTRY__URL=f"sqlite:///{sandbox.root / fixture}/glance.db",
        STORES=f'[{{name = "{store}", path = "data/images"}}]',
        **settings,
    )


def migrate(node):
    node.run("registry", "migrate", "--config", node.config)


def open_database(node):
    return contextlib.closing(sqlite3.connect(node.folder.parent / "glance.db", timeout=60))


def read_records(node):
    with open_database(node) as database:
        return database.execute("SELECT CAST(name AS BLOB), version, record FROM glimpse_records").fetchall()


def data_file(node, name):
    return node.folder / "data/images" / ID[name]


def connected_nodes(sandbox):
    """The nodes advertise a host name, because nodes with loopback addresses use no keys."""
    return [
        database_node(
            sandbox,
            "node-keys",
            name,
            CLUSTER__LISTEN=f"127.0.0.1:{ports.require_free(port)}",
            CLUSTER__ADVERTISE=f"localhost:{port}",
        )
        for name, port in zip(("one", "two"), ports.CLUSTER_PORTS, strict=False)
    ]


def start_connected(nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_for("the peer is reachable", lambda node=node: reaches_peer(node))


def reaches_peer(node):
    lines = node.admin("/metrics").body.decode().splitlines()
    return any(line.startswith("cluster_peer_reachable{") and line.endswith(" 1") for line in lines)


def read_keys(nodes):
    return {
        "private": [(node.folder / "data/NODE_KEY").read_text() for node in nodes],
        "published": sorted(record for record in read_records(nodes[0]) if b"node-key/" in record[0]),
    }


def record_node_keys(sandbox):
    first, second = nodes = connected_nodes(sandbox)
    migrate(first)
    start_connected(nodes)
    dataset.add_image(first, "shared")
    second.wait_for("the image has two copies", data_file(second, "shared").exists)
    dataset.wait_until_quiet(first)
    for node in nodes:
        node.stop()
    if len(read_keys(nodes)["published"]) != 2:
        raise StepError("the database does not have two keys")
    sandbox.release.pack("node-keys")


def check_node_keys(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    first, second = nodes = connected_nodes(sandbox)
    recorded = read_keys(nodes)
    start_connected(nodes)
    expect_data(results, second, IMAGE["shared"], DATA["shared"])
    expect_data(results, second, *expect_new_image(results, first))
    # A node would replace a key that it cannot read, and publish one that it does not find.
    results.expect("the keys stay", recorded, read_keys(nodes))


def lost_changes(node):
    """Returns the names of the images for which `glimpse doctor` reports a lost change."""
    report = node.run("doctor", "registry", "--config", node.config, check=False).stdout
    return [name for name in ID if ID[name] in report and "went back in time" in report]


def record_lost_changes(sandbox):
    """After the dump, one image gets its data and another becomes private."""
    node = database_node(sandbox, "lost-changes", "node")
    migrate(node)
    dataset.add_image(node.start(), "shared", "admin", visibility="public")
    dataset.add_image(node, "kept", upload=False)
    with contextlib.closing(sqlite3.connect(":memory:")) as dump:
        with open_database(node) as database:
            database.backup(dump)
        # The database keeps times in whole seconds.
        time.sleep(1)
        node.call("PUT", IMAGE["kept"] + "/file", DATA["kept"], "alice", dataset.OCTET_STREAM)
        node.call("PATCH", IMAGE["shared"], [{"op": "replace", "path": "/visibility", "value": "private"}])
        node.stop()
        with open_database(node) as database:
            dump.backup(database)
    node.start().wait_for("both changes are reported as lost", lambda: lost_changes(node) == ["shared", "kept"])
    node.stop()
    sandbox.release.pack("lost-changes")


def check_lost_changes(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    # With holds, the loss would keep the data of every deleted image, also of the one that shows the reaper's progress.
    node = database_node(sandbox, fixture, "node", API__HOLD_TTL="0s", **EAGER_REAPER).start()
    results.expect("the images with lost changes", ["shared", "kept"], lost_changes(node))
    wait_for_reaper(node)
    file = data_file(node, "kept")
    results.expect("the data that the database does not list stays", True, file.exists())

    node.run_json("restore", "--confirm")
    results.expect("the images with lost changes after the confirmation", [], lost_changes(node))
    results.expect("the data then counts as an orphan", True, poll(lambda: not file.exists()))


def check_kept_restrictions(results, sandbox, _):
    sandbox.release.unpack("lost-changes")
    node = database_node(sandbox, "lost-changes", "node", API__HOLD_TTL="36500d").start()

    # Only the recorded time of the loss tells the node that a host's hold may be missing from the database.
    dataset.add_image(node, "late")
    node.call("DELETE", IMAGE["late"])
    results.expect("a deleted image is held", [{"image": ID["late"]}], node.run_json("hold", "list"))

    def is_reported():
        report = node.run("doctor", "registry", "--config", node.config, check=False).stdout
        return "is kept private instead of public" in report

    results.expect("the restriction is reported", True, is_reported())
    node.run_json("restore", "--confirm")
    results.expect("the restriction is reported after the confirmation", False, is_reported())
    results.expect("the visibility", "private", node.call("GET", IMAGE["shared"])["visibility"])


def sites(sandbox):
    """Returns two nodes with different stores. Orphans are left alone, so only a queued deletion removes data."""
    settings = EAGER_REAPER | {"WORKERS__REAPER__ORPHAN_GRACE": "36500d"}
    return [database_node(sandbox, "reaper-leases", name, name, **settings) for name in ("near", "far")]


def delete_and_wait(node, name):
    dataset.add_image(node, name)
    node.call("DELETE", IMAGE[name])
    node.wait_for(f"the data of image {name} is gone", lambda: not data_file(node, name).exists())


def record_reaper_leases(sandbox):
    """Both nodes are killed: `near` with the reaper's lease, and `far` with that of its store and a queued deletion."""
    near, far = sites(sandbox)
    migrate(near)
    delete_and_wait(near.start(), "shared")
    delete_and_wait(far.start(), "community")
    dataset.add_image(far, "kept")
    far.kill()
    near.call("DELETE", IMAGE["kept"])
    near.kill()

    stored = b"".join(name + (record or b"") for name, _, record in read_records(near))
    if missing := [name for name in (b"reaper-stores", b"reaper:far", b"reaper/waiting/") if name not in stored]:
        raise StepError(f"the database lacks {missing}")
    sandbox.release.pack("reaper-leases")


def check_reaper_leases(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    near, far = sites(sandbox)
    delete_and_wait(near.start(), "hidden")
    file = data_file(far, "kept")
    results.expect("the other site's data stays while its node is down", True, file.exists())
    far.start()
    results.expect("that node takes its store's lease again and removes it", True, poll(lambda: not file.exists()))
