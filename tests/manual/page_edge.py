"""The commands of docs/edge.md, on the edges `a` and `b` in front of the node `images.example.org`."""

import json
import os
from typing import Any

from images import CURL, LOCAL, expect_served, upload
from machine import Lab, Machine, expect, until
from markdown import read_page
from nodes import CONFIG, install, start, wait_until_ready
from settings import set_keys

EDGE = read_page("docs/edge.md")
UPSTREAM = "https://images.example.org:9292"
MIB = 1 << 20

CERTIFICATES = """
key='-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.pem
openssl req $key -subj /CN=images.example.org -addext subjectAltName=DNS:images.example.org -keyout api.key |
    openssl x509 -req -CA ca.pem -CAkey ca.key -copy_extensions copy -out api.pem
install -m 0640 -g glimpse api.pem api.key /etc/glimpse/
"""
UPSTREAM_KEYS = """
api.listen = "0.0.0.0:9292"
api.tls = { cert = "/etc/glimpse/api.pem", key = "/etc/glimpse/api.key" }
auth.allow_insecure = true
"""


def clouds_yaml(name: str, url: str) -> str:
    """A cloud without Keystone. Stages `keystone` and `edge` test real logins."""
    return json.dumps({"clouds": {name: {"auth_type": "none", "image_endpoint_override": url}}})


def set_up(lab: Lab) -> tuple[Machine, Machine, Machine]:
    """Starts the upstream, and returns it with two machines that trust its certificate."""
    upstream, a, b = (install(lab, name) for name in ("upstream", "a", "b"))
    site = [("edges.example.org", a), ("edges.example.org", b)]
    lab.set_host_names(("images.example.org", upstream), ("a", a), ("b", b), *site)
    upstream.run(CERTIFICATES)
    for machine in lab.machines:
        machine.write("/etc/ssl/certs/ca-certificates.crt", upstream.read("ca.pem"))
    set_keys(upstream, CONFIG, UPSTREAM_KEYS)
    start(upstream)
    return upstream, a, b


def edge_status(edge: Machine) -> Any:
    return json.loads(edge.run("glimpse edge status -o json"))["edge"]


def serve_and_prefetch(lab: Lab) -> None:
    upstream, a, b = set_up(lab)
    first = upload(upstream, "first", url=UPSTREAM)
    for edge in (a, b):
        with edge.running(EDGE.block("Start an edge", 0)):
            wait_until_ready(edge)
            edge.follow(EDGE.block("Start an edge", 1))
            expect_served(edge, first)
        # The other examples reach the edges over the network.
        set_keys(edge, "glimpse-edge.toml", 'api.listen = "0.0.0.0:9292"')
    set_keys(a, "glimpse-edge.toml", EDGE.block("NBD", language="toml").text)
    a.run("mkdir /run/glimpse")
    a.write("/etc/glimpse/clouds.yaml", clouds_yaml("host", UPSTREAM))

    with a.running("glimpse serve -c glimpse-edge.toml"), b.running("glimpse serve -c glimpse-edge.toml"):
        wait_until_ready(a)
        wait_until_ready(b)
        prefetch(upstream, a, b)
        boot_sets(upstream, a, b)
        nbd(upstream, a)


def prefetch(upstream: Machine, a: Machine, b: Machine) -> None:
    named = upload(upstream, "debian-13", url=UPSTREAM)
    matching = upload(upstream, "debian-12", url=UPSTREAM, os_distro="debian", visibility="public")
    size = len(named.data) + len(matching.data)
    received = edge_status(a)["link"]["bytes"]
    # The command waits for 03:00, so its clock starts shortly before.
    clock = {"LD_PRELOAD": str(b.lab.faketime), "FAKETIME": "@2031-05-17 02:59:56", "DONT_FAKE_MONOTONIC": "1"}
    with b.running(EDGE.block("Prefetch images"), environment=clock):
        until("edge a has fetched both images", lambda: edge_status(a)["link"]["bytes"] >= received + size)
        until("the prefetch has ended", lambda: not edge_status(a)["transfers"])
    for edge, image in ((a, named), (b, named), (a, matching)):
        header = edge.run(f"{CURL} -o /dev/null -w '%header{{cache-status}}' {LOCAL}/v2/images/{image.id}/file")
        expect(header == b"edge; hit", f"the first download from {edge.name} is a cache hit: {header!r}")
        expect_served(edge, image)


def boot_sets(upstream: Machine, a: Machine, b: Machine) -> None:
    """Boots through edge b, which learns the boot set and has edge a pin it."""
    image = upload(upstream, "booted", url=UPSTREAM, data=os.urandom(16 * MIB))
    for offset in (0, 12 * MIB, 4 * MIB, 8 * MIB):
        b.run(f"{CURL} -r {offset}-{offset + 4095} {LOCAL}/v2/images/{image.id}/file")
    b.follow(EDGE.block("Boot sets"))

    def is_pinned() -> bool:
        sets = json.loads(a.run("glimpse edge bootset show -o json"))
        return any(found["image"] == image.id and found["pinned"] for found in sets)

    until("edge a has pinned the boot set", is_pinned)


def nbd(upstream: Machine, edge: Machine) -> None:
    edge.write("disk.raw", os.urandom(2 * MIB))
    edge.run("qemu-img convert -f raw -O qcow2 disk.raw base.qcow2")
    image = upload(upstream, "base", url=UPSTREAM, data=edge.read("base.qcow2"), disk_format="qcow2")

    edge.follow(EDGE.block("NBD", 0), {"IMAGE-ID": image.id})
    edge.run("qemu-img compare disk.qcow2 disk.raw")
    with edge.running(EDGE.block("NBD", 1), {"IMAGE": image.id}):
        until("the export listens", lambda: edge.run("ls disk.sock"))
        edge.run("qemu-img compare 'nbd+unix:///?socket=disk.sock' disk.raw")


def share_a_cache(lab: Lab) -> None:
    upstream, a, b = set_up(lab)
    image = upload(upstream, "shared", url=UPSTREAM, data=os.urandom(8 * MIB))
    for edge in (a, b):
        edge.write("clouds.yaml", clouds_yaml("centre", UPSTREAM))

    def has_peer(edge: Machine) -> bool:
        return any(peer["up"] for peer in edge_status(edge)["site"]["peers"])

    with a.running(EDGE.block("Several edges at one site")):
        wait_until_ready(a)
        b.run("tar -x -C /mnt", stdin=a.run("tar -c -C /mnt site-ca"))
        with b.running(EDGE.block("Several edges at one site")):
            until("the edges have found each other", lambda: has_peer(a) and has_peer(b))
            expect_served(a, image)
            expect_served(b, image)
            fetched = sum(edge_status(edge)["link"]["bytes"] for edge in (a, b))
            expect(fetched < 2 * len(image.data), f"the edges share what they fetch, but they fetched {fetched} bytes")
