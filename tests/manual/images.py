"""Uploads and downloads images with curl, to check the outcome of a procedure independently of Glimpse's commands."""

import json
import os
import shlex
from dataclasses import dataclass
from functools import partial

from machine import Machine, expect, until

LOCAL = "http://127.0.0.1:9292"
CURL = "curl --silent --show-error --fail-with-body"


@dataclass(frozen=True)
class Image:
    id: str
    data: bytes


def upload(machine: Machine, name: str, *, url: str = LOCAL, data: bytes = b"", **fields: str) -> Image:
    """Creates an image with `data`, or with 3 MiB of random bytes."""
    data = data or os.urandom(3 << 20)
    record = json.dumps({"name": name, "disk_format": "raw", "container_format": "bare"} | fields)
    created = machine.run(f"{CURL} -H 'Content-Type: application/json' -d {shlex.quote(record)} {url}/v2/images")
    image = Image(json.loads(created)["id"], data)
    machine.run(f"{CURL} -T - -H 'Content-Type: application/octet-stream' {url}/v2/images/{image.id}/file", stdin=data)
    return image


def status_of(machine: Machine, url: str) -> int:
    return int(machine.run(f"curl --silent --output /dev/null --write-out '%{{http_code}}' {url}"))


def expect_served(machine: Machine, *images: Image) -> None:
    """Downloads the images on the machine. A download may fail while a node starts, but must never have wrong bytes."""

    def download(image: Image) -> bool:
        downloads.append(machine.run(f"{CURL} {LOCAL}/v2/images/{image.id}/file"))
        return True

    downloads: list[bytes] = []
    for image in images:
        until(f"{machine.name} serves image {image.id}", partial(download, image))
        expect(downloads.pop() == image.data, f"{machine.name} serves the uploaded bytes of image {image.id}")
