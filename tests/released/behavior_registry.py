"""Runs the commands for a cluster, for snapshots, for a registry in a database and for Glance's files."""

import dataset
from fixture_glance_files import glance_node, write_glance_files
from fixture_restores import restore_in_place
from nodes import Node
from surface_cluster import member, scheduled_snapshots, wait_until_caught_up

MEMBER_COMMANDS = (
    "cluster promote node-2",
    "cluster promote missing",
    "cluster status",
    "status",
    "usage",
    "doctor cluster",
    "cluster drain node-2 --no-wait",
    "cluster drain node-2 --cancel",
    "cluster drain missing",
    "cluster remove missing",
    "cluster transfer missing",
    "cluster transfer node-2",
)
SNAPSHOT_COMMANDS = (
    "cluster snapshot list",
    "cluster snapshot fetch {name} fetched",
    "cluster snapshot fetch missing other",
    "cluster snapshot save saved",
    "cluster snapshot save missing/saved",
    "cluster snapshot inspect saved",
    "cluster snapshot inspect missing",
    "cluster snapshot inspect data/FORMAT",
    "cluster snapshot restore saved",
    "registry backup second.snapshot",
    "backup third.snapshot",
)
RESTORE_IMAGE = "restore saved --image {shared} --data disk.raw"
GLANCE_MANAGE_COMMANDS = ("sync", "upgrade", "expand", "migrate", "contract", "check", "load_metadefs", "purge")


def observe_cluster(sandbox, behavior):
    first, second = member(sandbox, 1), member(sandbox, 2)
    behavior.run("new cluster", first, "cluster init")
    behavior.run("new cluster", first.start(), "cluster token")
    token = first.run_json("cluster", "token")["tokens"][0]
    behavior.run("new cluster", second, "cluster join --token malformed", "cluster join --token {token}", token=token)
    second.start()
    behavior.run("used token", member(sandbox, 3), "cluster join --token {token}", token=token)

    for command in MEMBER_COMMANDS:
        wait_until_caught_up(first)
        behavior.run("cluster", first, command)
    wait_until_caught_up(second)
    behavior.run("cluster", second, "cluster remove node-1")

    # This node waits for a second founder, which never starts.
    alone = member(sandbox, 4)
    founders = [f"node-4@{alone.env['GLIMPSE_CLUSTER__LISTEN']}", f"node-5@127.0.0.1:{sandbox.reserve_port()}"]
    alone.env["GLIMPSE_CLUSTER__BOOTSTRAP"] = str(founders)
    alone.spawn().wait_for("the node reports that it is not ready", lambda: alone.admin("/ready").status == 503)
    behavior.run("no quorum", alone, "status", "cluster status")


def observe_snapshots(sandbox, behavior):
    node = Node(sandbox, "node", **scheduled_snapshots(sandbox)).start()
    dataset.add_image(node, "shared")
    node.admin("/workers/snapshotter/run", "POST")
    node.wait_for("a snapshot is saved", lambda: node.admin("/workers/snapshotter").body[0]["report"]["passes"])
    behavior.run("snapshots", node, *SNAPSHOT_COMMANDS, name=node.run_json("cluster", "snapshot", "list")[0]["name"])

    node.stop()
    behavior.run("stopped node", node, "cluster snapshot save salvaged --salvage")
    for number, command in enumerate(("cluster snapshot restore", "registry restore", "restore")):
        behavior.run("new node", Node(sandbox, f"restored-{number}"), command + " ../node/saved")


def observe_restores(sandbox, behavior):
    node = Node(sandbox, "node", WORKERS__REAPER__KEEP_DELETED="0s").start()
    dataset.add_image(node, "shared")
    node.run_json("backup", "saved")
    (node.folder / "disk.raw").write_bytes(dataset.DATA["shared"])
    behavior.run("existing image", node, RESTORE_IMAGE, "restore saved --image {shared}", "restore --confirm")
    node.call("DELETE", dataset.IMAGE["shared"])
    behavior.run("deleted image", node, "restore saved --image {shared} --data saved", RESTORE_IMAGE)
    node.stop()

    behavior.run("new node", Node(sandbox, "confirmed"), "restore ../node/saved --confirm")
    restore_in_place(node, "saved")
    behavior.run("restored node", node.start(), "restore --confirm")


def observe_glance_files(sandbox, behavior):
    node = write_glance_files(glance_node(sandbox))
    behavior.run("no database", node, "glance-manage db check")
    for separator in (" ", "_"):
        behavior.run("Glance's files", node, *(f"glance-manage db{separator}{name}" for name in GLANCE_MANAGE_COMMANDS))
    behavior.run(
        "Glance's files",
        node,
        "glance-manage --config-file glance-api.conf --config-dir glance.conf.d db sync",
        "glance-manage db version",
        "glance-manage db purge --age_in_days 30 --max_rows -1",
        "glance-manage db purge_images_table",
        "glance-manage db load_metadefs missing",
        "glance-manage db load_metadefs --path missing",
        "check",
    )
    behavior.run("node on Glance's files", node.start(), "status", "reload")
    node.stop()

    drop_in = node.folder / "glance.conf.d/other.conf"
    for situation, text in (("unknown key", "cache.no_such_key = 1"), ("refused option", "accept_lost =")):
        drop_in.write_text(f"[glimpse]\n{text}\n")
        behavior.run(f"{situation} in Glance's files", node, "check", "serve")


def observe_database(sandbox, behavior):
    """Moves a registry from SQLite to a replicated one and back."""
    stores = f'[{{name = "local", path = "{sandbox.root}/images"}}]'
    source = Node(sandbox, "sqlite", "sqlite.toml", STORES=stores)
    target = Node(sandbox, "replicated", STORES=stores)

    def run(situation, node, *commands):
        url = f"sqlite:///{source.folder}/glance.db"
        behavior.run(situation, node, *(f"registry {command}" for command in commands), url=url)

    run("SQLite", source, "migrate")
    dataset.add_image(source.start(), "shared")
    run("SQLite", source, "stats", "check")
    source.stop()

    run("import", target, "migrate", "import --from malformed", "import --from {url}.missing")
    run("import", target, "import --from {url} --dry-run", "import --from {url}", "import --from {url} --cut-over")
    run("equal registries", target.start(), "compare this {url}")
    target.call("POST", "/v2/images", {})
    run("different registries", target, "compare this {url}")
    run("export", target, "export --to {url} --dry-run", "export --to {url}", "export --to {url} --cut-over")
    run("export", target, "reopen", "reopen --yes")
    run("SQLite", source, "unmigrate", "unmigrate --yes")
