"""The procedures of docs/upgrade.md, on a cluster that was started from `cluster.bootstrap`.

The old and the new binary are copies of one build. Stage `upgrade` tests clusters of different versions.
"""

from images import expect_served, upload
from machine import Lab, Machine, expect
from markdown import read_page
from nodes import CLUSTER, CONFIG, configure_three, expect_voters, install_own_certificates
from settings import set_keys

UPGRADE = read_page("docs/upgrade.md")


def running_binary(node: Machine) -> bytes:
    return node.run('sha256sum < "/proc/$(cat /run/glimpse.pid)/exe"')


def rolling_upgrade(lab: Lab) -> None:
    nodes = configure_three(lab)
    install_own_certificates(nodes)
    for node in nodes:
        set_keys(node, CONFIG, CLUSTER.block("Start all nodes at once", language="toml").text)
        # A trailing byte tells the old binary from the new one.
        node.run("echo >> /usr/bin/glimpse; systemctl enable --now glimpse")
    expect_voters(nodes)
    images = [upload(nodes[0], "before")]

    nodes[0].follow(UPGRADE.block("Upgrade a binary", 0))
    nodes[0].run("glimpse cluster snapshot inspect /backup/before-upgrade-*.snapshot")
    expect(nodes[0].run("sha256sum < /backup/glimpse.old") == running_binary(nodes[0]), "the old binary is kept")
    new_binary = nodes[0].run("sha256sum < target/dist/glimpse")
    for node in nodes:
        for step in (1, 2, 3):
            node.follow(UPGRADE.block("Upgrade a binary", step))
        expect(running_binary(node) == new_binary, f"{node.name} runs the new binary")
        images.append(upload(node, f"after-{node.name}"))
    expect_voters(nodes)
    for node in nodes:
        expect_served(node, *images)
