"""Stage `console`, second part: an edge's console in Chromium during outages, in front of Glance, and on compute hosts.

What a page says is compared with `glimpse edge status`, doctor and the metrics, and with what a download gets.
"""

import argparse
import json
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import samples
from browser import Browser, running_browser
from cloud import Server, connect, send
from identity import mock_keystone
from rig.ports import free_address
from rig.waiting import until
from samples import MARKUP

SERVE_GLANCE = Path(__file__).resolve().parents[1] / "differential" / "serve.py"
NOTHING = "can serve no image: every download gets 503"


class Scene:
    """Starts the servers of one check. They stop when `stack` closes."""

    def __init__(self, browser: Browser, options: argparse.Namespace, folder: Path, stack: ExitStack) -> None:
        self.browser, self.options, self.folder, self.stack = browser, options, folder, stack

    def start(self, name: str, settings: dict[str, Any]) -> Server:
        server = Server(self.options.binary.resolve(), self.folder / name, settings)
        self.stack.callback(shutil.copy, server.folder / "log", self.options.dir / f"{name}.log")
        self.stack.callback(server.kill)
        server.start()
        server.wait_until_ready()
        return server

    def start_edge(self, name: str, upstream_port: int, settings: dict[str, Any]) -> Server:
        """Starts an edge without `node.name`, which notices an outage quickly."""
        common = {
            "node.name": None,
            "edge.upstream": f"http://127.0.0.1:{upstream_port}",
            "edge.health_interval": "200ms",
            "edge.health_timeout": "1m",
            "edge.authorization_ttl": "1s",
        }
        return self.start(name, common | settings)

    def start_host(self, name: str, node: Server, settings: dict[str, Any]) -> Server:
        """Starts the edge of a compute host, which has its own login, seeds all public images and shares them."""
        instances, clouds = self.folder / f"{name}-instances", self.folder / f"{name}.yaml"
        instances.mkdir()
        auth = {"endpoint": f"http://127.0.0.1:{node.api_port}", "token": name}
        clouds.write_text(json.dumps({"clouds": {"host": {"auth_type": "admin_token", "auth": auth}}}))
        clouds.chmod(0o600)
        nova = {
            "edge.nova.instances_path": str(instances),
            "edge.nova.nova_config": "",
            "edge.nova.min_free_space": 0,
            "edge.nova.poll_interval": "1s",
            "edge.nova.images": [{"mode": "seed"}],
            "edge.nova.credentials": str(clouds),
            "edge.nova.cloud": "host",
            "edge.sharing.listen": free_address(),
        }
        return self.start_edge(name, node.api_port, nova | settings)


def download(edge: Server, image: str, **headers: str) -> int:
    with connect(edge.api_port) as connection:
        connection.request("GET", f"/v2/images/{image}/file", headers=headers)
        response = connection.getresponse()
        response.read()
        return response.status


def row(browser: Browser, image: str) -> str:
    return next(text for text in browser.texts("tbody tr") if image in text)


def run_command(edge: Server, *arguments: str) -> str:
    command = [edge.binary, *arguments, "--config", "glimpse.toml"]
    return subprocess.run(command, cwd=edge.folder, capture_output=True, text=True, check=False).stdout


def metric(edge: Server, name: str) -> int:
    return int(re.findall(rf"^{name} (\d+)$", edge.admin("GET", "/metrics").decode(), re.MULTILINE)[0])


def assert_all_say(browser: Browser, edge: Server, statement: str, whole_images: int) -> None:
    """Leaves the overview open."""
    browser.open(edge, "overview", statement)
    assert "offline" in browser.texts(".heading .badge") and "ready" not in browser.texts(".heading .badge")
    for arguments in (["edge", "status"], ["doctor"]):
        output = " ".join(run_command(edge, *arguments).split())
        assert statement in output, output
    assert metric(edge, "edge_offline_images") == whole_images


def assert_cached(browser: Browser, edge: Server, names: list[str]) -> None:
    """Leaves the page Cache open."""
    until(f"only {names} are cached", lambda: metric(edge, "edge_cached_images") == len(names))
    assert re.search(rf"^images +{len(names)}$", run_command(edge, "edge", "status"), re.MULTILINE)
    browser.open(edge, "overview", f"MiB, {len(names)} image")
    browser.open(edge, "cache", "Cached images")
    assert sorted(browser.texts("tbody td:first-child bdi")) == sorted(names)
    assert len(browser.texts("tbody tr")) == len(names)


def an_offline_edge_says_what_it_serves_to_whom_and_until_when(scene: Scene) -> None:
    browser, node = scene.browser, scene.start("node", {})
    edge = scene.start_edge("edge", node.api_port, {})
    whole, part, unread, deleted = (samples.create(node, name, 9) for name in (MARKUP, "part", "unread", "deleted"))
    assert download(edge, whole) == download(edge, deleted) == 200
    samples.read(edge, part, 3)
    edge.api("HEAD", f"/v2/images/{unread}/file")
    node.api("DELETE", f"/v2/images/{deleted}")
    browser.unlock(edge)
    assert_cached(browser, edge, [MARKUP, "part"])
    assert "1 of 7" in row(browser, part), "chunks of zeros do not count"

    node.kill()
    assert_all_say(browser, edge, "can serve 1 whole image and the cached parts of 1 more", 1)
    assert re.search(r"whole image\s+1 caller that requested it before\nuntil .* \(5\d min\)", row(browser, whole))
    assert "cached parts only" in row(browser, part) and "record only" in row(browser, unread)
    assert [download(edge, image) for image in (whole, part, unread, deleted)] == [200, 503, 503, 503]
    assert download(edge, whole, **{"X-Auth-Token": "new"}) == 503
    assert MARKUP in run_command(edge, "edge", "status") and not browser.texts("main img, main script")
    for width in (380, 1360):
        browser.resize(width, 860)
        browser.assert_fits()
        browser.screenshot(f"offline-{width}")

    browser.run("sessionStorage.clear()")
    browser.open(edge, "overview", "can serve 1 whole image", "Admin token required")
    with connect(edge.admin_port) as connection:
        received = "".join(browser.run("return responses")) + str(send(connection, "GET", "/status"))
    assert not [secret for secret in (whole, part, unread, "onerror", "requested it") if secret in received]

    # The edge restarts, and the grace period is over.
    browser.driver.get("about:blank")
    edge.process.terminate()
    edge.process.wait()
    with open(edge.folder / "glimpse.toml", "a") as config:
        config.write('edge.offline_grace = "0s"\n')
    edge.start()
    edge.wait_until_ready()
    until("the download fails", lambda: download(edge, whole) == 503)
    browser.unlock(edge)
    assert_all_say(browser, edge, NOTHING, 0)
    assert "nobody" in row(browser, whole)
    browser.screenshot("offline-expired")
    assert_cached(browser, edge, [MARKUP, "part"])
    assert "not served" in row(browser, whole) and NOTHING in browser.texts("main")[0]
    browser.screenshot("offline-expired-cache")


def an_edge_in_front_of_glance_shows_its_images(scene: Scene) -> None:
    browser = scene.browser
    command = [sys.executable, SERVE_GLANCE, scene.options.glance.resolve(), scene.folder / "glance", "", "anonymous"]
    # Glance stops when the standard input is closed.
    glance = scene.stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    port = int(glance.stdout.readline().rsplit(b":", 1)[1])
    edge = scene.start_edge("before-glance", port, {})
    kept, here, there = (samples.create(edge, name, 2) for name in ("kept", "deleted-here", "deleted-there"))
    assert [download(edge, image) for image in (kept, here, there)] == [200] * 3
    browser.unlock(edge)
    assert_cached(browser, edge, ["kept", "deleted-here", "deleted-there"])

    edge.api("DELETE", f"/v2/images/{here}")
    with connect(port) as connection:
        send(connection, "DELETE", f"/v2/images/{there}")
    until("the edge asks Glance again", lambda: download(edge, there) == 404)
    assert_cached(browser, edge, ["kept"])
    for page, expected in [("cache", "kept"), ("overview", "Online"), ("boots", "It is not managed"), ("doctor", "OK")]:
        browser.open(edge, page, expected)
        browser.screenshot(f"glance-{page}")

    glance.stdin.close()
    glance.wait()
    assert_all_say(browser, edge, "can serve 1 whole image, to authorized callers only", 1)
    assert [download(edge, image) for image in (kept, here, there)] == [200, 503, 503]
    browser.screenshot("glance-offline")


def compute_hosts_show_nova_sharing_and_their_own_names(scene: Scene) -> None:
    browser, node = scene.browser, scene.start("upstream", {})
    verifies_tokens = scene.stack.enter_context(mock_keystone())
    first, second = scene.start_host("first", node, {}), scene.start_host("second", node, verifies_tokens)
    until("the hosts have met", lambda: second.admin("GET", "/status")["edge"]["sharing"]["peers"])
    image = samples.create(node, "cirros", 7, visibility="public")

    names = [f"{socket.gethostname()}:{host.api_port}" for host in (first, second)]
    for host, name in zip((first, second), names, strict=True):
        browser.unlock(host)
        browser.open(host, "boots", "cirros", "seeded")
        assert browser.texts("#identity strong") == [name] and name in run_command(host, "edge", "status")
    browser.screenshot("nova-boots")
    browser.open(second, "overview", "Sharing with other hosts")
    assert re.search(r"Other hosts\s+1\s", browser.texts("main")[0])
    browser.screenshot("nova-sharing")
    browser.unlock(node)
    until("both have reported", lambda: len(node.admin("GET", "/console/api/edges")["edges"]) == 2)
    browser.open(node, "edges", *names)
    browser.assert_tables_fit()
    browser.screenshot("nova-edges")

    browser.open(first, "overview")
    node.kill()
    # Only the host's own login has read the image, and no client has that token.
    assert_all_say(browser, first, NOTHING, 0)
    assert download(first, image, **{"X-Auth-Token": "new"}) == 503
    assert_all_say(browser, second, "can serve 1 whole image", 1)
    assert "any token that the site's Keystone" in row(browser, image)
    assert download(second, image, **{"X-Auth-Token": "new"}) == 200
    browser.screenshot("nova-offline")

    with open(first.folder / "glimpse.toml", "a") as config:
        config.write("edge.max_images = 100\n")
    first.admin("POST", "/reload")
    browser.open(first, "overview", "Doctor finds", "configuration (1)")


def no_page_hides_a_full_store_or_a_dead_node_behind_a_chain(scene: Scene) -> None:
    browser, node = scene.browser, scene.start("full", {"node.keep_free": "1024TiB"})
    browser.open(node, "overview", "Uploads fail:", "is full", "add space", "degraded")
    browser.open(node, "stores", "uploads fail", "add space")
    assert "available" not in browser.texts(".badge")
    browser.screenshot("full-store")

    inner = scene.start_edge("inner", node.api_port, {})
    outer = scene.start_edge("outer", inner.api_port, {})
    browser.unlock(outer)
    browser.open(outer, "overview", "Downloads work.", "Online")
    node.kill()
    browser.wait_for("Downloads fail: an edge further up the chain", "degraded", "Failing")
    assert "ready" not in browser.texts(".heading .badge")
    browser.screenshot("chain")
    browser.open(outer, "doctor", "1 problem", "further up the chain")


CHECKS = [
    an_offline_edge_says_what_it_serves_to_whom_and_until_when,
    an_edge_in_front_of_glance_shows_its_images,
    compute_hosts_show_nova_sharing_and_their_own_names,
    no_page_hides_a_full_store_or_a_dead_node_behind_a_chain,
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, required=True, help="the glimpse binary")
    parser.add_argument("--glance", type=Path, required=True, help="Glance's Python environment")
    parser.add_argument("--dir", type=Path, required=True, help="a directory on a disk, for data and screenshots")
    parser.add_argument("--only", default="", help="run only the checks whose names contain this")
    options = parser.parse_args()
    screenshots = options.dir.resolve() / "screenshots"
    shutil.rmtree(screenshots, ignore_errors=True)
    screenshots.mkdir(parents=True)
    print(f"screenshots and logs: {options.dir}", flush=True)
    for check in (check for check in CHECKS if options.only in check.__name__):
        start = time.monotonic()
        with (
            tempfile.TemporaryDirectory(dir=screenshots.parent) as folder,
            ExitStack() as stack,
            running_browser(Path(folder) / "profile", screenshots) as browser,
        ):
            check(Scene(browser, options, Path(folder), stack))
            browser.check_logs()
        print(f"ok {check.__name__} ({time.monotonic() - start:.0f} s)", flush=True)


if __name__ == "__main__":
    main()
