"""The tour of README.md, with curl and with the OpenStack client."""

import json
import re

from images import CURL, LOCAL, Image, expect_served
from machine import PATH, Lab, expect
from markdown import read_page
from nodes import wait_until_ready

README = read_page("README.md")


def tour(lab: Lab) -> None:
    machine = lab.add_machine("laptop")
    # `pip install` finds its package in the client environment, and asks no index.
    machine.environment |= {"PATH": f"{lab.clients}:{PATH}", "PIP_NO_INDEX": "1"}
    # This is what `cargo xtask run` starts.
    with machine.running("target/dist/glimpse"):
        wait_until_ready(machine)

        # The tour's curl commands exit with code 0 whatever the HTTP status is.
        output = machine.follow(README.block("A short tour", 0))
        record, end = json.JSONDecoder().raw_decode(output)
        expect((record["status"], record["size"]) == ("active", 5 << 20), f"the image is active with 5 MiB: {record}")
        expect(re.fullmatch(r"0{8}:( \w{4}){8}  .{16}", output[end:].strip("\n")), f"only 16 bytes follow: {output}")
        expect(not json.loads(machine.run(f"{CURL} {LOCAL}/v2/images"))["images"], "the tour deletes its image")

        machine.follow(README.block("A short tour", 1))
        (record,) = json.loads(machine.run(f"{CURL} {LOCAL}/v2/images"))["images"]
        expect(machine.read("copy.qcow2") == machine.read("disk.qcow2"), "the client saves the uploaded bytes")
        expect_served(machine, Image(record["id"], machine.read("disk.qcow2")))
        machine.run("target/dist/glimpse status; target/dist/glimpse doctor")
