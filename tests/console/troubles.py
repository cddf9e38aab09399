"""What the console must say when something is wrong. The checks share a cluster, and run in the order of `CHECKS`."""

import re
import subprocess
import time
import uuid

import samples
from browser import Browser
from checks import NAMES, Scene
from cloud import Server, connect, send
from rig.waiting import until
from rig.web import mock
from samples import MIB, PLATFORM, RESEARCH
from selenium.webdriver.common.keys import Keys

RECHECK_SECONDS = 16
SETTINGS = {
    "cluster.min_copies": 3,
    "workers.reaper.keep_deleted": "1s",
    "workers.store_auditor.recheck_delay": f"{RECHECK_SECONDS}s",
    "workers.store_auditor.checkpoint_interval": "500ms",
}


def command(server: Server, *arguments: str) -> str:
    """Returns what a command prints, whatever its exit code."""
    line = [str(server.binary), *arguments, "--config", "glimpse.toml"]
    return subprocess.run(line, cwd=server.folder, capture_output=True, text=True, timeout=60).stdout


def click(browser: Browser, text: str) -> None:
    script = "const it = [...document.links].find((it) => it.innerText === arguments[0]); it.focus(); it.click()"
    browser.run(script, text)


def assert_no_backticks(browser: Browser) -> None:
    assert "`" not in browser.texts("main")[0] and browser.texts("main code")


def unlock_all(scene: Scene) -> None:
    for server in [*scene.nodes, scene.edge]:
        scene.browser.unlock(server)


def usage_adds_up_to_the_disk(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    held = samples.create(node, "held", 3)
    node.api("POST", f"/v2/images/{held}/glimpse/v1/hold")
    node.api("DELETE", f"/v2/images/{held}")
    until("only the hold keeps the image", lambda: node.admin("GET", "/holds")[0]["status"] == "deleted")
    # The next deleted image stays retained for as long as the reaper is paused.
    node.admin("POST", "/workers/reaper/pause")
    samples.create(node, "listed", 1)
    node.api("DELETE", f"/v2/images/{samples.create(node, 'restorable', 2, owner=RESEARCH)}")
    node.api("PUT", f"/v2/images/{samples.create(node, 'waiting')}/stage", bytes(512) + b"x" * (4 * MIB - 512))

    browser.open(scene.nodes[1], "usage", "By kind", "restorable", "waiting", held, "22 MiB of image data")
    rows = [" ".join(row.split()) for row in browser.texts("tbody tr")]
    for pattern in [
        r"listed .* 1 MiB 3 MiB",
        r"retained .* 2 MiB 6 MiB",
        r"held .* 3 MiB 9 MiB",
        r"staged .* 4 MiB 4 MiB",
        rf"{RESEARCH} 0 .* 2 MiB 0 B 0 B",
        rf"{PLATFORM} 2 .* 1 MiB .* 4 MiB",
    ]:
        assert any(re.fullmatch(pattern, row) for row in rows), (pattern, rows)
    assert_no_backticks(browser)
    browser.screenshot("usage-by-kind")

    folders = [it.folder / "data" / name for it in scene.nodes for name in ("images", "staging")]
    sizes = [file.stat().st_size for folder in folders for file in folder.rglob("*") if file.is_file()]
    assert sum(size for size in sizes if size >= MIB) == 22 * MIB, sizes
    assert node.admin("GET", "/usage")["used_bytes"] == 18 * MIB
    assert re.search(r"retained +2\.00 MiB +6\.00 MiB", command(node, "usage"))
    node.admin("POST", "/workers/reaper/resume")


def a_damaged_copy_shows_on_every_member_until_it_is_repaired(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    # In a dry run the image's record is never marked, as in the ten minutes before a recheck.
    node.admin("POST", "/workers/store-auditor/set?dry_run=true")
    image = samples.create(node, "damaged", 1)
    file = next((node.folder / "data" / "images").rglob(image))
    data = file.read_bytes()
    file.write_bytes(data[::-1])
    assert node.api("GET", f"/v2/images/{image}/file") == data

    for member in scene.nodes:
        browser.open(member, f"image?id={image}", "The copy in store local on node-1 is damaged:", "1 of 3 damaged")
        assert "rebuil" in browser.texts(".notices")[0]
    browser.screenshot("damaged-copy")
    browser.open(scene.nodes[1], "images?copies=short", "1 of 3 damaged")
    assert browser.texts(NAMES) == ["damaged"]
    browser.open(scene.nodes[1], "overview", "stored copies that are damaged or unreadable: 1")
    assert f'image {image} ("damaged") in store local' in browser.texts(".attention a")
    assert_no_backticks(browser)
    browser.open(scene.nodes[1], "doctor", f'image {image} ("damaged")')
    assert image in command(scene.nodes[2], "doctor", "audit")

    browser.open(scene.nodes[1], f"image?id={image}", "is damaged")
    node.admin("POST", "/workers/store-auditor/set?dry_run=false")
    until("the copy is repaired", lambda: is_repaired(node, image, data))
    repaired = time.monotonic()
    until("the finding is gone", lambda: "damaged or unreadable" not in str(scene.nodes[1].admin("GET", "/status")))
    assert time.monotonic() - repaired < RECHECK_SECONDS / 2, "the finding has waited for its regular recheck"
    until("all copies are healthy", lambda: browser.texts(".badge").count("healthy") == 3)
    assert "is damaged" not in browser.texts("main")[0]


def is_repaired(node: Server, image: str, data: bytes) -> bool:
    try:
        return any(file.read_bytes() == data for file in (node.folder / "data" / "images").rglob(image))
    except FileNotFoundError:
        return False


def reads_may_fail_as_soon_as_all_copies_are_found_damaged(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    node.admin("POST", "/workers/store-auditor/set?dry_run=true")
    image = samples.create(node, "ruined", 1)
    for member in scene.nodes:
        next((member.folder / "data" / "images").rglob(image)).write_bytes(b"damaged")
        member.admin("POST", "/workers/store-auditor/run")

    browser.open(node, f"image?id={image}", "No intact copy is left.", "3 of 3 damaged")
    browser.screenshot("no-intact-copy")
    browser.open(node, "overview", "Reads may fail: damaged images without a readable copy: 1", "3 defective copies")
    node.api("DELETE", f"/v2/images/{image}")
    browser.wait_for("Reads, changes and uploads work.")
    node.admin("POST", "/workers/store-auditor/set?dry_run=false")


def reads_may_fail_if_the_only_intact_copy_is_on_a_dead_node(scene: Scene) -> None:
    browser, (node, second, third) = scene.browser, scene.nodes
    node.admin("POST", "/workers/store-auditor/set?dry_run=true")
    image = samples.create(node, "stranded", 1)
    for member in (node, second):
        next((member.folder / "data" / "images").rglob(image)).write_bytes(b"damaged")
        member.admin("POST", "/workers/store-auditor/run")
    browser.open(node, "overview", "2 defective copies", "Reads, changes and uploads work.")

    third.kill()
    browser.wait_for("Reads may fail: damaged images without a readable copy: 1")
    browser.open(node, "images?q=stranded&copies=short", "2 of 3 damaged")

    node.api("DELETE", f"/v2/images/{image}")
    third.start()
    third.wait_until_ready()
    browser.open(node, "overview", "Reads, changes and uploads work.")
    node.admin("POST", "/workers/store-auditor/set?dry_run=false")


def a_failed_import_is_found_after_twenty_good_ones(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    with mock(lambda request: (404 if request.path == "/gone" else 200, {}, b"data")) as source:

        def run_imports(images: list[str], path: str) -> None:
            method = {"name": "web-download", "uri": f"{source.url}/{path}"}
            for image in images:
                node.api("POST", f"/v2/images/{image}/import", {"method": method})
            until("the imports have ended", lambda: not node.admin("GET", "/console/api/tasks")["open"])

        failed = samples.create(node, "broken-link")
        run_imports([failed], "gone")
        run_imports([samples.create(node, f"good-{number}") for number in range(20)], "disk")

        for page in ("overview", f"image?id={failed}"):
            browser.open(scene.nodes[1], page, "broken-link", "404", "check the URL")
            browser.screenshot(f"failed-import-{page.partition('?')[0]}")
        with connect(node.admin_port) as anonymous:
            public = send(anonymous, "GET", "/console/api/findings")
        (count,) = [finding["wrong"] for finding in public["findings"] if finding["code"] == "failed_import"]
        assert count == "1 found" and failed not in str(public), public

        browser.open(node, "tasks", "good-19")
        assert len(browser.texts(NAMES)) == 20
        click(browser, "Next page")
        until("the next page has the oldest task", lambda: browser.texts(NAMES) == ["broken-link"])
        browser.wait_for("21 to 21 of 21", "Previous page")
        browser.open(node, "tasks?q=GOOD-7")
        assert browser.texts(NAMES) == ["good-7"]
        browser.open(node, "tasks")
        browser.run("document.getElementById('status').focus()")
        browser.press("f", Keys.TAB, Keys.ENTER)
        until("the filter leaves the failure", lambda: browser.texts(NAMES) == ["broken-link"])

        run_imports([failed], "disk")
    for page in ("overview", f"image?id={failed}"):
        browser.open(node, page)
        assert "check the URL" not in browser.texts("main")[0]


def the_longest_unused_image_comes_before_a_new_upload(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    old = samples.create(node, "age-old", 1)
    samples.read(node, old, 0)
    used = time.time()
    until("the next second has begun", lambda: time.time() > int(used) + 1.1)
    samples.create(node, "age-new", 1)
    for order, expected in [("use", ["age-old", "age-new"]), ("-use", ["age-new", "age-old"])]:
        browser.open(node, f"images?q=age-&sort={order}")
        assert browser.texts(NAMES) == expected


def a_search_finds_an_id_in_a_name(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    server = str(uuid.uuid4())
    snapshot = samples.create(node, f"snapshot of {server}")
    samples.create(node, f"copy of {snapshot}")
    browser.open(node, f"images?q={server}")
    assert browser.texts(NAMES) == [f"snapshot of {server}"]
    browser.open(node, f"images?q={snapshot}")
    assert browser.texts(NAMES) == [f"copy of {snapshot}", f"snapshot of {server}"]
    plain = samples.create(node, "plain")
    browser.open(node, f"images?q={plain[:8]}", "1 to 1 of 1")
    assert browser.texts(NAMES) == ["plain"]


def the_list_ignores_case_and_keeps_its_place(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    names = [f"{'ROW' if number % 2 else 'row'}-{number:02}" for number in range(60)]
    images = [samples.create(node, name) for name in names]
    browser.open(node, "images?q=row-&sort=name")
    assert browser.texts(NAMES) == names[:50]

    browser.run("scrollTo(0, document.body.scrollHeight)")
    top = browser.run("return scrollY")
    assert top > 500

    def is_at_its_place() -> bool:
        return browser.focused() == names[45] and browser.run("return scrollY") == top

    for reloads in (False, True):
        click(browser, names[45])
        browser.wait_for(images[45])
        if reloads:
            browser.driver.refresh()
            browser.wait_for(images[45])
        browser.driver.back()
        until("the list is where it was", is_at_its_place)
    browser.driver.refresh()
    until("the reloaded list is where it was", is_at_its_place)

    browser.wait_for("1 to 50 of 60")
    click(browser, "Next page")
    browser.wait_for("51 to 60 of 60")
    assert browser.texts(NAMES) == names[50:]
    browser.driver.refresh()
    browser.wait_for("51 to 60 of 60")
    click(browser, "Previous page")
    until("the first page is back", lambda: browser.texts(NAMES) == names[:50])
    node.api("DELETE", f"/v2/images/{images[49]}")
    browser.open(node, f"images?q=row-&sort=name&marker={images[49]}")
    assert browser.texts(NAMES) == names[50:]
    browser.open(node, f"images?q=row-&sort=name&marker={uuid.uuid4()}", "The list starts again", names[0])
    browser.open(node, "images?sort=owner", "Cannot load this page")
    assert browser.texts("#find")
    browser.check_logs(allow_failed_requests=True)


def a_paused_page_says_so(scene: Scene) -> None:
    browser = scene.browser
    browser.open(scene.nodes[0], "overview")
    for is_paused in (True, False):
        browser.run("document.getElementById('pause').click()")
        assert ("Updates are paused. The page shows data from" in browser.texts("body")[0]) == is_paused


def usage_shows_what_a_sparse_disk_takes(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    image = samples.create(node, "sparse", owner="mostly-zeros")
    node.api("PUT", f"/v2/images/{image}/file", bytes(MIB) + b"x" * 2 * MIB + bytes(61 * MIB))
    samples.create(node, "dense", 7, owner="no-zeros")

    browser.open(node, "usage", "on disk", "mostly-zeros")
    rows = [" ".join(row.split()) for row in browser.texts("tbody tr") if "-zeros" in row]
    assert rows[0].startswith("no-zeros") and re.match(r"mostly-zeros .* 64 MiB 2(\.0\d*)? MiB", rows[1]), rows
    browser.open(node, f"image?id={image}", "with all copies")
    assert re.search(r"On disk\s+6(\.0\d*)? MiB", browser.texts(".facts")[0])


def long_names_leave_room_for_all_columns(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]
    samples.create(node, "W" * 255, 1, owner="M" * 255, os_hidden=True)
    for width in (1200, 1360):
        browser.resize(width, 860)
        browser.open(node, "images", "WWW")
        browser.assert_tables_fit()
        heights = browser.run("return [...document.querySelectorAll('tbody tr')].map((it) => it.offsetHeight)")
        assert max(heights) < 1.5 * min(heights), "a name takes several lines"
    browser.screenshot("long-names")


def doctor_runs_again_when_it_is_reopened(scene: Scene) -> None:
    browser, node = scene.browser, scene.nodes[0]

    def reopen() -> None:
        click(browser, "Cache")
        until("the other page is open", lambda: browser.texts("h1") == ["Cache"])
        click(browser, "Doctor")

    def count_results() -> int:
        return int(browser.run("return responses.filter((text) => text.includes('\"well\"')).length"))

    for server in (scene.edge, node):
        browser.open(server, "doctor", "s ago")
        until("the checks have run", lambda: not {"waiting", "running"} & set(browser.texts(".badge")))
        before = count_results()
        reopen()
        until("the checks have run again", lambda before=before: count_results() == 2 * before)

    node.admin("POST", "/workers/cleaner/pause")
    reopen()
    browser.wait_for("glimpse worker resume cleaner")
    node.admin("POST", "/workers/cleaner/resume")


def the_overview_says_that_uploads_lack_a_node(scene: Scene) -> None:
    browser, (node, _, third) = scene.browser, scene.nodes
    browser.open(node, "overview", "Reads, changes and uploads work.")
    third.kill()
    statement = 'uploads fail: store "local" needs 3 copies on different nodes'
    browser.wait_for("Reads and changes work.", statement.capitalize(), "node-3 is not responding", "degraded")
    assert "can be uploaded" not in browser.texts(".tiles")[0]
    browser.screenshot("uploads-fail")
    assert statement in command(node, "status")
    assert 'service_impaired{kind="uploads"} 2' in node.admin("GET", "/metrics").decode()

    image = samples.create(node, "never-uploaded")
    node.api("GET", f"/v2/images/{image}")
    try:
        node.api("PUT", f"/v2/images/{image}/file", b"data")
    except AssertionError as refusal:
        assert "needs 3 copies" in str(refusal), refusal
    else:
        raise AssertionError("the upload has succeeded")


CHECKS = [
    unlock_all,
    usage_adds_up_to_the_disk,
    a_damaged_copy_shows_on_every_member_until_it_is_repaired,
    reads_may_fail_as_soon_as_all_copies_are_found_damaged,
    reads_may_fail_if_the_only_intact_copy_is_on_a_dead_node,
    a_failed_import_is_found_after_twenty_good_ones,
    the_longest_unused_image_comes_before_a_new_upload,
    a_search_finds_an_id_in_a_name,
    the_list_ignores_case_and_keeps_its_place,
    a_paused_page_says_so,
    usage_shows_what_a_sparse_disk_takes,
    long_names_leave_room_for_all_columns,
    doctor_runs_again_when_it_is_reopened,
    the_overview_says_that_uploads_lack_a_node,
]
