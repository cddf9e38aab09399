"""Runs `glimpse image` against Glance. What its API allows must work, and the rest must fail with a clear message.

Usage: client.py BINARY VENV FOLDER
"""

import json
import subprocess
import sys
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import servers
from rig.web import WebServer

DATA = b"image data" * 1000
# Lists and searches for an ID prefix then need several pages.
SMALL_PAGES = "[DEFAULT]\napi_limit_max = 2\nlimit_param_default = 2\n"


def start_proxy(service, project, roles):
    """Returns the URL of a proxy that adds the identity headers, as Keystone's middleware would."""
    identity = {"X-Identity-Status": "Confirmed", "X-User-Id": "user", "X-Project-Id": project, "X-Roles": roles}

    class Proxy(BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            connection = HTTPConnection("127.0.0.1", service.port, timeout=60)
            connection.request(self.command, self.path, body or None, dict(self.headers) | identity)
            with connection.getresponse() as response:
                self.send_response_only(response.status)
                self.end_headers()
                self.wfile.write(response.read())

    for method in ("GET", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"):
        setattr(Proxy, f"do_{method}", Proxy.forward)
    return WebServer(Proxy).url


class Client:
    def __init__(self, binary, service, project="p0", roles="admin,member,reader"):
        self.command = [binary, "image", "--endpoint", start_proxy(service, project, roles)]
        self.folder = Path(service.folder)

    def run(self, line, code=0):
        words = [*self.command, *line.split()]
        environment = {"HOME": str(self.folder)}
        done = subprocess.run(words, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=120)
        assert done.returncode == code, done
        return done

    def json(self, line):
        return json.loads(self.run(f"{line} -o json").stdout)


def records_change(client):
    image = client.json("set one --min-disk 3 --protected --property a/b=c --tag x --tag y")
    assert (image["min_disk"], image["protected"], image["a/b"]) == (3, True, "c"), image
    image = client.json("unset one --min-disk --protected --property a/b --tag x")
    assert (image["min_disk"], image["protected"], image.get("a/b"), image["tags"]) == (0, False, None, ["y"]), image
    for verb, key, expected in [
        ("publish", "visibility", "public"),
        ("hide", "os_hidden", True),
        ("unhide", "os_hidden", False),
        ("deactivate", "status", "deactivated"),
        ("reactivate", "status", "active"),
    ]:
        client.run(f"{verb} {image['id'][:8]}")
        assert client.json("show one")[key] == expected, verb


def images_are_shared(client, member):
    client.run("set one --visibility shared")
    client.run("share one p1 p2")
    assert member.json("list") == []
    member.run("accept one")
    (image,) = member.json("list")
    member.run(f"reject {image['id'][:8]}")
    client.run("unshare one p1")
    assert [(it["member_id"], it["status"]) for it in client.json("members one")] == [("p2", "rejected")]


def lists_say_what_glance_lacks(client):
    others = client.json("list other-? --sort name:asc")
    assert [image["name"] for image in others] == [f"other-{number}" for number in range(4)], others
    for image in others:
        assert client.json(f"show {image['id'][:8]}")["id"] == image["id"]
    table = client.run("list one --long --sort size").stdout
    assert "store1" in table and "unknown" in table, table
    for option in ("--unused-for 1d", "--short-of-copies", "--sort last_use"):
        assert "do not work with Glance" in client.run(f"list {option}", code=1).stderr


def move_needs_whole_copy(client):
    source, target = (client.folder / store / client.json("show one")["id"] for store in ("store1", "store2"))
    # The destination refuses an image whose file exists.
    target.write_bytes(b"partial")
    assert "Task failed" in client.run("move one --to store2", code=1).stderr
    assert source.read_bytes() == DATA

    source, target = (client.folder / store / client.json("show two")["id"] for store in ("store1", "store2"))
    assert client.json("move two --to store2")["stores"] == "store2"
    assert target.read_bytes() == DATA and not source.exists()
    client.run("copy two --to store1")
    source.unlink()
    assert "--use-existing" in client.run("move two --to store1", code=1).stderr
    assert target.read_bytes() == DATA


def main(binary, venv, work):
    service = servers.reference(str(work / "client"), str(venv), {}, more=SMALL_PAGES)
    try:
        client = Client(binary, service)
        (client.folder / "disk.raw").write_bytes(DATA)
        for name in ("one", "two"):
            client.run(f"upload disk.raw --name {name}")
        for number in range(4):
            client.run(f"create --name other-{number}")
        move_needs_whole_copy(client)
        records_change(client)
        lists_say_what_glance_lacks(client)
        images_are_shared(client, Client(binary, service, "p2", "member,reader"))
    finally:
        service.stop()


if __name__ == "__main__":
    main(*(Path(argument).absolute() for argument in sys.argv[1:]))
