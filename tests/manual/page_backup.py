"""The procedures of docs/backup.md."""

import json

from images import CURL, LOCAL, expect_served, status_of, upload
from machine import Lab, Machine, expect, until
from markdown import read_page
from nodes import (
    CLUSTER,
    CONFIG,
    SET_UP,
    STATE,
    STORE,
    expect_voters,
    install,
    lose_disk,
    make_token,
    set_up_three,
    start,
    wait_until_ready,
    wait_until_replicated,
)
from settings import set_keys

BACKUP = read_page("docs/backup.md")
QUORUM = "Recover from the loss of quorum"


def put_store_back(node: Machine) -> None:
    node.follow(BACKUP.block("Restore", 0))


def back_up_and_restore(lab: Lab) -> None:
    nodes = first, *others = set_up_three(lab)
    images = [upload(node, node.name) for node in nodes]
    wait_until_replicated(nodes)
    first.follow(BACKUP.block("Back up", 0))
    first.follow(BACKUP.block("Back up", 1))
    for node in nodes:
        node.run(f"cp -a {STORE} /backup/")
    later = upload(first, "later")

    first.run(f"{CURL} -X DELETE {LOCAL}/v2/images/{images[0].id}")
    first.follow(BACKUP.block("Restore one image"), {"IMAGE_ID": images[0].id})
    for node in nodes:
        expect_served(node, images[0])

    for node in nodes:
        lose_disk(node)
        put_store_back(node)
    first.follow(BACKUP.block("Restore", 1))
    start(first)
    first.follow(BACKUP.block("Restore", 2))
    for node in others:
        node.follow(BACKUP.block("Restore", 3), {"TOKEN": make_token(first)})
    expect_voters(nodes)
    until("the copies have settled and all checks pass", lambda: first.follow(BACKUP.block("Restore", 4)))
    for node in nodes:
        expect_served(node, *images)
    expect(status_of(first, f"{LOCAL}/v2/images/{later.id}") == 404, "an image newer than the snapshot is unknown")


def restore_scheduled_snapshot(lab: Lab) -> None:
    node = install(lab, "node-1")
    start(node)
    image = upload(node, "before")
    set_keys(node, CONFIG, BACKUP.block("Scheduled snapshots", language="toml").text)
    node.run("systemctl stop glimpse")
    start(node)
    until("the first snapshot is written", lambda: node.run(f"ls {STORE}/snapshots"))
    node.run(f"mkdir -p /backup; cp -a {STORE} /backup/")

    lose_disk(node)
    put_store_back(node)
    listed = json.loads(node.run(f"cd {STATE}; glimpse cluster snapshot list -o json --config {CONFIG}"))
    node.follow(BACKUP.block("Fetch a scheduled snapshot"), {"NAME": listed[-1]["name"]})
    node.follow(BACKUP.block("Restore", 1))
    start(node)
    expect_served(node, image)


def recover_quorum(lab: Lab) -> None:
    nodes = set_up_three(lab)
    image = upload(nodes[2], "before")
    wait_until_replicated(nodes)
    # The node that received the upload and one other node keep the image. The other one survives.
    survivor = nodes[0] if image.id.encode() in nodes[0].run(f"ls {STORE}").split() else nodes[1]
    lost = [node for node in nodes if node is not survivor]
    for node in lost:
        lose_disk(node)
    expect(status_of(survivor, f"{LOCAL}/v2/images") == 503, "a node without a quorum returns 503")

    survivor.run("systemctl stop glimpse")
    survivor.follow(BACKUP.block(QUORUM, 0))
    summary = json.loads(survivor.run(f"glimpse cluster snapshot inspect {STATE}/salvage.snapshot -o json"))
    expect(summary["last_entry"] > 0, "the summary has the field by which the operator chooses a node")
    survivor.follow(BACKUP.block(QUORUM, 1))
    survivor.follow(BACKUP.block(QUORUM, 2))
    wait_until_ready(survivor)
    for node in lost:
        node.follow(CLUSTER.block(SET_UP, 1), {"TOKEN": make_token(survivor)})
    expect_voters(nodes)
    after = upload(lost[0], "after")
    for node in nodes:
        expect_served(node, image, after)


def salvage_tables(lab: Lab) -> None:
    """The tables are intact here. Stage `damage` and the API tests cover what is saved from damaged ones."""
    node = install(lab, "node-1")
    start(node)
    image = upload(node, "before")
    node.run("systemctl stop glimpse")

    node.follow(BACKUP.block("Salvage the tables"))
    node.follow(BACKUP.block(QUORUM, 1))
    node.follow(BACKUP.block(QUORUM, 2))
    wait_until_ready(node)
    node.run("glimpse doctor orphans")
    expect_served(node, image)
