"""Installs nodes and sets up a cluster as docs/install.md and docs/cluster.md describe. Most scenarios start here."""

import json
import re
from collections import Counter
from functools import partial
from typing import Any

from images import CURL
from machine import Lab, Machine, until
from markdown import ROOT, read_page
from settings import set_keys

INSTALL = read_page("docs/install.md")
CLUSTER = read_page("docs/cluster.md")
SET_UP = "Set up three nodes"
OWN_CERTIFICATES = "Use your own certificates"
CONFIG = "/etc/glimpse/glimpse.toml"
STATE = "/var/lib/glimpse"
STORE = f"{STATE}/glimpse-data/images"


def install(lab: Lab, name: str) -> Machine:
    """Returns a new machine on which Glimpse is installed but not started."""
    machine = lab.add_machine(name)
    for path in ("ops/glimpse.example.toml", "ops/glimpse.service"):
        machine.write(path, (ROOT / path).read_bytes())
    machine.follow(INSTALL.block("Install as a systemd service", 1))
    return machine


def wait_until_ready(machine: Machine) -> None:
    until(f"{machine.name} is ready", lambda: machine.run(f"{CURL} http://127.0.0.1:9295/ready") is not None)


def start(machine: Machine) -> None:
    machine.run("systemctl enable --now glimpse")
    wait_until_ready(machine)


def lose_disk(machine: Machine) -> None:
    machine.run(f"systemctl kill --signal=KILL glimpse; rm -r {STATE}")


def configure_three(lab: Lab) -> list[Machine]:
    """Follows step 1 of the cluster setup."""
    nodes = [install(lab, f"node-{number}") for number in (1, 2, 3)]
    for node in nodes:
        keys = CLUSTER.block(SET_UP, language="toml").text
        set_keys(node, CONFIG, keys.replace("node-1", node.name).replace("10.0.0.1", node.address))
    return nodes


def install_own_certificates(nodes: list[Machine]) -> None:
    first = nodes[0]
    first.follow(CLUSTER.block(OWN_CERTIFICATES, 0))
    for node in nodes:
        for file in ("ca.pem", f"{node.name}.pem", f"{node.name}.key"):
            node.write(file, first.read(file), mode="0600")
        node.follow(CLUSTER.block(OWN_CERTIFICATES, 1), {"node-1": node.name})
        set_keys(node, CONFIG, CLUSTER.block(OWN_CERTIFICATES, language="toml").text.replace("node-1", node.name))


def find_tokens(output: str) -> list[str]:
    return re.findall(r"--token (\S+)", output)


def make_token(member: Machine) -> str:
    return find_tokens(member.follow(CLUSTER.block("Add a node")))[0]


def set_up_three(lab: Lab) -> list[Machine]:
    """Follows all steps of the cluster setup."""
    nodes = configure_three(lab)
    tokens = find_tokens(nodes[0].follow(CLUSTER.block(SET_UP, 0)))
    wait_until_ready(nodes[0])
    for node, token in zip(nodes[1:], tokens, strict=True):
        node.follow(CLUSTER.block(SET_UP, 1), {"TOKEN": token})
    expect_voters(nodes)
    nodes[0].follow(CLUSTER.block(SET_UP, language="console"))
    return nodes


def expect_voters(nodes: list[Machine]) -> None:
    """Waits until the nodes are ready and are the only members: one leader, and the others voters."""

    def all_vote() -> bool:
        members = json.loads(nodes[0].run(f"glimpse cluster status --config {CONFIG} -o json"))["nodes"]
        names, roles = (sorted(member[key] for member in members) for key in ("name", "role"))
        return names == [node.name for node in nodes] and roles == ["leader"] + ["voter"] * (len(nodes) - 1)

    for node in nodes:
        wait_until_ready(node)
    until(f"the cluster has {len(nodes)} voters", all_vote)


def wait_until_replicated(nodes: list[Machine]) -> None:
    """Waits until every image has exactly two copies and the replicators are idle."""

    def replicator(node: Machine, action: str) -> Any:
        return json.loads(node.run(f"glimpse worker {action} replicator --config {CONFIG} -o json"))[0]["report"]

    def is_idle_after(node: Machine, passes: int) -> bool:
        status = replicator(node, "show")
        return bool(status["passes"] > passes and not status["backlog"])

    def count_copies() -> Counter[bytes]:
        return Counter(name for node in nodes for name in node.run(f"ls {STORE}").split())

    until("every image has two copies", lambda: nodes[0].run(f"glimpse doctor copies --config {CONFIG}"))
    # A replicator may still have to delete a surplus copy.
    for node in nodes:
        passes = replicator(node, "show")["passes"]
        replicator(node, "run")
        until(f"the replicator of {node.name} is idle", partial(is_idle_after, node, passes))
    until("the surplus copies are deleted", lambda: set(count_copies().values()) == {2})
