"""What the console must do. The checks run in the order of `CHECKS`, and later ones use what earlier ones set up."""

import re
from dataclasses import dataclass

import samples
from browser import Browser
from cloud import Server
from identity import node_with_keystone
from rig.waiting import until
from samples import DEBIAN, HOSTILE_NAMES, IMPORTED, MARKUP, PLATFORM, RESEARCH
from selenium.webdriver.common.keys import Keys

NAMES = "tbody td:first-child"
DAMAGED = "damaged-on-purpose"


@dataclass
class Scene:
    browser: Browser
    nodes: list[Server]
    edge: Server
    images: dict[str, str]
    """The IDs of the sample images, by name."""
    bulk_images: int
    bulk_seconds: float

    def pages(self) -> list[tuple[Server, str, list[str]]]:
        """Returns each page, with texts that it shows once it is unlocked."""
        node, debian = self.nodes[0], self.images[DEBIAN]
        return [
            (node, "overview", ["3 of 3", "1 voter may fail", "leader", "node-3", "rack-b", "/s average"]),
            (
                node,
                "usage",
                ["By store", "By node", "node-3", "Growth per day", "Can be uploaded", "unlimited", RESEARCH],
            ),
            (node, "doctor", ["orphans", "not checked", "OK"]),
            (node, "stores", ["available", "(default)", "write"]),
            (node, "cache", ["Cached images", "rocky-9.6-base", "% average"]),
            (node, "images", [DEBIAN, RESEARCH, "Visibility"]),
            (node, f"image?id={debian}", [debian, "healthy", "48 chunks"]),
            (node, "edges", ["edge-1", "1 of 1 edge connected", "From peers"]),
            (node, "workers", ["reaper", "store-auditor", "Verifies every byte", "Findings"]),
            (node, "tasks", ["Running", "Ended"]),
            (self.edge, "overview", ["Online", "Link to the upstream", "/s average"]),
            (self.edge, "doctor", ["upstream", "OK"]),
            (self.edge, "cache", [debian]),
            (self.edge, "boots", [debian, "cirros-0.6.3-x86_64", "seeded", "127.0.0.1"]),
        ]


def damage_a_copy(scene: Scene) -> str:
    """Damages a copy on the first node, whose auditor only reports it. Returns the image's ID."""
    node = scene.nodes[0]
    for worker in ("store-auditor", "replicator"):
        node.admin("POST", f"/workers/{worker}/set?dry_run=true")
    image = samples.create(node, DAMAGED, 1)
    next((node.folder / "data" / "images").rglob(image)).write_bytes(b"damaged")
    node.admin("POST", "/workers/store-auditor/run")
    until("the auditor reports the copy", lambda: image in str(node.admin("GET", "/workers/store-auditor")))
    return image


def findings_and_other_tenant_data_need_the_token(scene: Scene) -> None:
    browser, node, damaged = scene.browser, scene.nodes[0], damage_a_copy(scene)
    secrets = [*scene.images, *scene.images.values(), damaged, PLATFORM, RESEARCH]
    for server, page, _ in scene.pages():
        browser.open(server, page, "Enter admin token")
        received = browser.texts("body")[0] + "".join(browser.run("return responses"))
        assert not [secret for secret in secrets if secret in received], page
    browser.open(node, "images", "Admin token required")
    browser.screenshot("locked")
    for wrong, message in [("short", "64 hexadecimal digits"), (scene.nodes[1].token, "this server has another one")]:
        browser.tab_to("token")
        browser.press(wrong, Keys.ENTER)
        browser.wait_for(message)
    browser.unlock(node)
    browser.open(node, "workers", damaged)
    assert node.token not in browser.run("return JSON.stringify(localStorage) + document.cookie + location.href")
    browser.tab_to("lock")
    browser.press(Keys.ENTER)
    browser.wait_for("Admin token required")
    assert damaged not in browser.texts("body")[0] and browser.run("return sessionStorage.length") == 0


def every_page_works_in_light_dark_and_narrow_windows(scene: Scene) -> None:
    browser = scene.browser
    browser.unlock(scene.nodes[0])
    browser.unlock(scene.edge)
    background = "return getComputedStyle(document.body).backgroundColor"
    for server, page, expected in scene.pages():
        browser.open(server, page, *expected)
        for scheme, width in [("dark", 1360), ("light", 380), ("light", 1360)]:
            browser.prefer(scheme)
            browser.resize(width, 860)
            assert (int(re.findall(r"\d+", browser.run(background))[0]) < 64) == (scheme == "dark")
            browser.assert_fits()
            browser.screenshot(f"{server.name}-{page.split('?')[0]}-{scheme}-{width}")
        browser.assert_tables_fit()
    light = browser.run(background)
    browser.tab_to("theme")
    browser.press(Keys.ENTER, Keys.ENTER)
    assert browser.run(background) != light
    browser.press(Keys.ENTER)


def plots_have_axes_and_the_traffic_from_before_the_page_opened(scene: Scene) -> None:
    browser = scene.browser
    for server in (scene.nodes[0], scene.edge):
        browser.open(server, "overview?minutes=15")
        assert all(re.search(r"[1-9].* average", text) for text in browser.texts("figcaption"))
        assert {"0 B/s", "100%"} <= set(browser.texts(".plot text"))
        assert browser.run("return [...document.querySelectorAll('.curve')].every((it) => it.getTotalLength() > 0)")


def the_chunk_map_shows_what_each_node_has_read(scene: Scene) -> None:
    browser, image = scene.browser, scene.images[DEBIAN]
    browser.open(scene.nodes[0], f"image?id={image}")
    maps = browser.run("return [...document.querySelectorAll('.chunk-map svg')].map((it) => it.ariaLabel)")
    assert maps and all("Zeros: 10 chunks" in text for text in maps), maps
    assert any(re.search(r"cache: [1-9]", text) for text in maps), maps
    assert sum("Not on the node: 0 chunks" in text for text in maps) >= 2, f"two nodes have a copy: {maps}"
    assert re.search(r"Last use\s+\d+ (s|min) ago", browser.texts(".facts")[0])


def a_task_on_another_node_shows_its_progress_and_its_end(scene: Scene) -> None:
    browser = scene.browser
    browser.open(scene.nodes[0], "tasks", "No task is running.")
    with samples.running_import(scene.nodes[1]):
        # Any node may claim the task, not only the one that received the request.
        runner = until("a node runs it", lambda: scene.nodes[1].admin("GET", "/console/api/tasks")["open"][0]["node"])
        browser.wait_for(IMPORTED, "web-download", runner, "of 40 MiB")
        viewer = next(node for node in scene.nodes[1:] if node.name != runner)
        browser.unlock(viewer)
        browser.open(viewer, "tasks", IMPORTED, runner, "of 40 MiB")
        until("the bar shows 40 %", lambda: 0.39 < browser.run("return document.querySelector('progress').value") < 0.5)
        browser.screenshot("running-task")
    browser.wait_for("No task is running.", "success")


def images_are_searched_sorted_and_filtered(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    browser.open(node, "images?q=GENERIC")
    assert browser.texts(NAMES) == [DEBIAN]
    browser.open(node, "images")
    # One letter selects "public" and "Largest first". After a pause between keys, Chromium would begin a new word.
    for field, choice in [("visibility", "p"), ("sort", "L")]:
        browser.tab_to(field)
        browser.press(choice)
    browser.tab_to("Search")
    browser.press(Keys.ENTER)
    by_size = [name for name, _, _ in sorted(samples.CATALOG, key=lambda image: -image[2])]
    until("the public images are sorted by size", lambda: browser.texts(NAMES) == by_size)
    browser.open(node, "images?unused_for=7d", "known to be unused", "own image cache")


def an_image_shows_its_properties_members_and_holds(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    image = samples.create(node, "shared-and-held", 1, hw_disk_bus="scsi")
    browser.open(node, f"image?id={image}", "hw_disk_bus", "scsi", "no members", "no holds", "none seen")
    node.api("POST", f"/v2/images/{image}/members", {"member": RESEARCH})
    hold = node.api("POST", f"/v2/images/{image}/glimpse/v1/hold")
    browser.wait_for(RESEARCH, "pending", "Expires")
    assert hold["token"] not in "".join(browser.run("return responses"))


def an_image_shows_its_last_downloads_and_who_deleted_it(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    browser.open(node, f"image?id={scene.images[DEBIAN]}", "Last downloads", "Mostly", "req-")
    image = samples.create(node, "short-lived", 1)
    scene.nodes[1].api("DELETE", f"/v2/images/{image}")
    browser.open(node, f"image?id={image}", "(short-lived) was deleted at", "on node node-2")
    browser.driver.get("about:blank")
    browser.check_logs(allow_failed_requests=True)


def the_last_backup_and_the_results_of_doctor_are_shown(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    browser.open(node, "overview")
    until("the backup has an age", lambda: re.search(r"Last backup\s+\d+ \w+ ago", browser.texts(".tiles")[0]))
    browser.open(node, "doctor", "is in a dry run", "runs only on request")
    browser.tab_to("Run all checks")
    browser.press(Keys.ENTER)
    until("all checks have run", lambda: not {"not checked", "waiting", "running"} & set(browser.texts(".badge")))
    browser.screenshot("doctor")


def the_overview_begins_with_what_needs_attention(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    browser.open(node, "overview", "store-auditor: has 1 finding", "can be uploaded to local")
    assert browser.texts("main h2, main .tile")[0] == "Needs attention"
    assert re.search(r"Error rate\s+[\d.]+%\s+\d+ of [1-9]", browser.texts(".tiles")[0])
    store = node.admin("GET", "/usage")["stores"][0]
    assert store["uploadable_bytes"] == store["free_bytes"] // 2, "each image has two copies"


def edges_of_all_nodes_are_listed_once_and_stay_text(scene: Scene) -> None:
    browser, (node, second, third) = scene.browser, scene.nodes

    def report(receiver: Server, host: str, problems: list[str]) -> None:
        edge = {"id": host, "host": host, "name": host, "version": host, "problems": problems, "problem_count": 0}
        receiver.api("POST", "/v2/glimpse/v1/events", {"tickets": {}, "edge": edge})

    report(node, "compute-0", ["an outdated problem"])
    # A node lists at most 100 edges that have no login.
    for number in range(210):
        report((second, third, node)[number % 3], f"compute-{number}", [])
    report(third, MARKUP, HOSTILE_NAMES * 2)
    browser.open(node, "edges", "212 edges", "compute-209", MARKUP, "invoice\\u{202e}", "and 5 more")
    assert "outdated" not in browser.texts("main")[0] and not browser.texts("main img, main script")
    assert browser.texts(NAMES)[0].startswith("<img"), "edges with problems come first"
    for width in (380, 1360):
        browser.resize(width, 860)
        browser.assert_fits()
    browser.assert_tables_fit()
    browser.screenshot("many-edges")
    browser.open(node, "overview", "problems on")


def projects_have_names_and_quotas(scene: Scene) -> None:
    browser, token = scene.browser, {"X-Auth-Token": "token"}
    with node_with_keystone(scene.edge.binary, scene.edge.folder.with_name("with-keystone")) as node:
        image = node.api("POST", "/v2/images", {"name": "ours"}, **token)["id"]
        node.api("POST", "/v2/images", {"name": "theirs", "owner": RESEARCH}, **token)
        node.api("POST", f"/v2/images/{image}/members", {"member": RESEARCH}, **token)
        browser.unlock(node)
        browser.open(node, "usage", "platform", MARKUP, "25%", "of 2 GiB")
        browser.screenshot("quotas")
        browser.open(node, f"image?id={image}", "platform", PLATFORM, MARKUP)
        browser.open(node, "images?by=owner&q=platform", "platform")
        assert browser.texts(NAMES) == ["ours"]
        browser.open(scene.nodes[0], "overview")


def the_keyboard_is_enough(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    browser.open(node, "overview")
    browser.press(Keys.TAB)
    assert browser.focused() == "skip"
    browser.press(Keys.ENTER)
    assert browser.focused() == "main"
    browser.tab_to("Workers")
    browser.press(Keys.ENTER)
    until("the focus is on the new page", lambda: browser.texts("h1") == ["Workers"] and browser.focused() == "main")
    browser.press("/")
    until("the search has the focus", lambda: browser.focused() == "search")
    browser.press("ubu")
    browser.wait_for_update()
    browser.press("ntu-2", Keys.ENTER)
    until("both spellings match", lambda: browser.texts(NAMES) == ["Ubuntu-24.04-server", "ubuntu-22.04-server"])
    browser.tab_to("ubuntu-22.04-server")
    samples.create(node, "ubuntu-20.04-server")
    browser.wait_for("ubuntu-20.04-server")
    assert browser.focused() == "ubuntu-22.04-server"
    browser.press(Keys.ENTER)
    browser.wait_for(scene.images["ubuntu-22.04-server"])
    browser.tab_to(PLATFORM)
    browser.press(Keys.ENTER)
    browser.wait_for("Matching images", DEBIAN)
    assert RESEARCH not in browser.texts("main")[0]


def hostile_names_stay_text(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    hostile = samples.create_hostile(node)
    escaped = "invoice\\u{202e}gpj.exe\\u{2066}\\u{1b}[31m\\u{a}second line"
    pages = [(node, page, [MARKUP, escaped]) for page in ("images", "cache")]
    pages += [(scene.edge, "boots", [MARKUP, escaped])]
    pages += [(node, f"image?id={hostile[name]}", [MARKUP, "in a key"]) for name in HOSTILE_NAMES]
    pages += [(node, "usage", [MARKUP, escaped])]
    for number, (server, page, expected) in enumerate(pages):
        browser.open(server, page, *expected)
        assert not browser.texts("main img, main script") and "taken" not in browser.driver.title
        assert not re.search("[\u202e\u2066\x1b]", browser.run("return document.body.outerHTML"))
        for width in (380, 1360):
            browser.resize(width, 860)
            browser.assert_fits()
        browser.assert_tables_fit()
        browser.screenshot(f"hostile-{number}")
    assert "TrustedHTML" in browser.run("try { document.body.innerHTML = '<b>' } catch (error) { return `${error}` }")
    until("the policy reports the attempt", lambda: "CSP violation" in str(browser.driver.get_log("browser")))


def many_images_are_searched_and_paged(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    count = samples.create_many(node, scene.bulk_images, scene.bulk_seconds)
    print(f"created {count} images", flush=True)
    assert count > 100
    browser.open(node, "images?by=name&q=ULK-&sort=name")
    assert browser.texts(NAMES) == [f"bulk-{number:07}" for number in range(50)]
    browser.tab_to("Next page")
    browser.press(Keys.ENTER)
    until("the next page is there", lambda: browser.texts(NAMES) == [f"bulk-{number:07}" for number in range(50, 100)])
    assert browser.focused() == "Next page"
    browser.press(Keys.ENTER)
    browser.wait_for("101 to ")
    browser.tab_to("Previous page")
    browser.press(Keys.ENTER)
    browser.wait_for("51 to 100", "bulk-0000099")
    browser.screenshot("many-images")
    for query, expected in [(f"bulk-{count - 1:07}", f"bulk-{count - 1:07}"), (scene.images[DEBIAN], DEBIAN)]:
        browser.open(node, f"images?q={query}")
        assert browser.texts(NAMES) == [expected]
    # A search that reaches its time limit must offer to continue.
    browser.open(node, "images?q=bulk-x")
    text = browser.texts("main")[0]
    assert ("No match so far." if "Next page" in text else "No image matches.") in text
    browser.open(node, "images", "bulk-")
    assert max(map(len, browser.run("return responses"))) < 100_000


def errors_dead_nodes_and_a_lost_connection_are_shown(scene: Scene) -> None:
    browser, (node, second, third) = scene.browser, scene.nodes
    browser.open(node, "nowhere", "no such page")
    browser.open(node, "image?id=00000000-0000-4000-8000-000000000000", "there is no such image")
    browser.check_logs(allow_failed_requests=True)
    # Its only intact copy may be on the third node, and the overview would then rightly say that reads may fail.
    (damaged,) = node.api("GET", f"/v2/images?name={DAMAGED}")["images"]
    node.api("DELETE", f"/v2/images/{damaged['id']}")
    third.kill()
    browser.open(node, "overview", "2 of 3", "unreachable", "no voter may fail", "Reads, changes and uploads work.")
    samples.create(node, "uploaded-without-node-3", 1)
    browser.screenshot("dead-node")
    browser.open(node, f"image?id={scene.images[DEBIAN]}", "Unknown: the node does not respond")
    browser.wait_for("unreadable", "Use on node-3 is unknown.")
    browser.open(node, f"images?q={scene.images[DEBIAN]}&copies=short", DEBIAN, "readable, too few")
    browser.open(node, "usage", "no report from node-3")
    browser.open(node, "edges", "no list from node-3", "edge-1")
    second.kill()
    browser.open(node, "images?q=debian&sort=-size", DEBIAN, "may be out of date")
    browser.open(node, "tasks", "Unknown: this node is not ready.")
    browser.open(node, "overview", "quorum lost", "Reads, changes and uploads fail: the quorum is lost")
    node.kill()
    browser.wait_for("Connection lost.", "Members")
    browser.screenshot("connection-lost")
    for server in (node, second):
        server.start()
    until("the page has reconnected", lambda: browser.texts("#connection") == [""])
    browser.driver.get("about:blank")
    browser.check_logs(allow_failed_requests=True)
    for server in (node, second):
        server.kill()
    browser.open(scene.edge, "overview", "Offline")


CHECKS = [
    findings_and_other_tenant_data_need_the_token,
    every_page_works_in_light_dark_and_narrow_windows,
    plots_have_axes_and_the_traffic_from_before_the_page_opened,
    the_chunk_map_shows_what_each_node_has_read,
    a_task_on_another_node_shows_its_progress_and_its_end,
    images_are_searched_sorted_and_filtered,
    an_image_shows_its_properties_members_and_holds,
    an_image_shows_its_last_downloads_and_who_deleted_it,
    the_last_backup_and_the_results_of_doctor_are_shown,
    the_overview_begins_with_what_needs_attention,
    edges_of_all_nodes_are_listed_once_and_stay_text,
    projects_have_names_and_quotas,
    the_keyboard_is_enough,
    hostile_names_stay_text,
    many_images_are_searched_and_paged,
    errors_dead_nodes_and_a_lost_connection_are_shown,
]
