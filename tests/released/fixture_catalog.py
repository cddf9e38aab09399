"""Records and checks the fixtures of `glimpse catalog`.

`catalog` has catalog files, and a node with three versions of an image, the last one rolled back. `catalog-history` has
a node on which only the history knows of a deleted build, of a failed sync, and of a property that the file once set.
"""

import re
import subprocess
import time
import tomllib

import dataset
from expectations import expect_data, expect_responses
from mock_http import MIRROR_SETTINGS, MIRROR_URL, mirror
from nodes import Node
from queries import observe_all, sha256
from results import StepError

NAME = "Test 1"
# The release imports builds 2 to 4. The signature of each build is a day later than that of the one before.
BUILDS = {number: dataset.content(f"build {number}", 4096) for number in range(1, 6)}
UNSIGNED_CATALOG = f"""\
other_clouds = []

[defaults]
disk_format = "raw"
keep = 2
min_ram = 256
min_disk = 2
properties = {{ architecture = "x86_64", hw_disk_bus = "scsi" }}

[images."{NAME}"]
url = "{MIRROR_URL}/test-*.raw"
checksums = "SHA256SUMS"
os = "test 1"
login = "tester"
properties = {{ replace_frequency = "daily" }}
"""
SIGNED_CATALOG = UNSIGNED_CATALOG + 'keyring = "keyring.gpg"\nsignature = "SHA256SUMS.sig"\n'
# Each version gets these fields from the catalog file.
COMMON_FIELDS = (
    "name visibility tags disk_format min_ram min_disk architecture hw_disk_bus replace_frequency os_distro os_version "
    "os_purpose image_original_user image_description provided_until uuid_validity glimpse_catalog"
).split()


def catalog_node(sandbox):
    return Node(sandbox, "catalog", AUTH__MODE="none", **MIRROR_SETTINGS)


def build_files(number):
    name = f"test-{number}.raw"
    return {name: BUILDS[number], "SHA256SUMS": f"{sha256(BUILDS[number])}  {name}\n".encode()}


def sign_builds(node):
    """Writes a keyring and the signature of each build. The key never expires, and its secret part is not kept."""
    home = node.sandbox.root / "gnupg"
    home.mkdir(mode=0o700)
    node.sandbox.stack.callback(subprocess.run, ["gpgconf", "--homedir", home, "--kill", "gpg-agent"])

    def gpg(day, *arguments, data=b""):
        options = ["--homedir", home, "--batch", "--passphrase", "", "--faked-system-time", f"202401{day:02}T000000!"]
        return subprocess.run(["gpg", *options, *arguments], input=data, capture_output=True, check=True).stdout

    gpg(1, "--quick-generate-key", "Test key", "ed25519", "sign", "never")
    (node.folder / "keyring.gpg").write_bytes(gpg(1, "--export"))
    for number in BUILDS:
        signature = gpg(1 + number, "--detach-sign", data=build_files(number)["SHA256SUMS"])
        (node.folder / f"{number}.sig").write_bytes(signature)


def sync(node, number, check=True):
    """Returns the report of `catalog sync` while the mirror offers this build."""
    with mirror(build_files(number) | {"SHA256SUMS.sig": (node.folder / f"{number}.sig").read_bytes()}):
        return node.run_json("catalog", "sync", "catalog.toml", check=check)


def record_catalog(sandbox):
    node = catalog_node(sandbox).start()
    (node.folder / "examples.toml").write_text(node.run("catalog", "init").stdout)
    (node.folder / "catalog.toml").write_text(SIGNED_CATALOG)
    sign_builds(node)
    ids = [sync(node, number)[0]["id"] for number in (2, 3, 4)]
    node.run_json("catalog", "rollback", NAME)
    queries = [f"admin GET /v2/images/{image_id}{suffix}" for image_id in ids for suffix in ("", "/file")]
    sandbox.release.save("expected/catalog.json", observe_all(node, queries))
    node.stop()
    sandbox.release.pack("catalog")


def expect_examples_accepted(results, node):
    """Points the output of `catalog init` at an empty mirror. A file that is not accepted gives no report."""
    file = node.folder / "examples.toml"
    text = re.sub(r"https?://", MIRROR_URL + "/", file.read_text())
    file.write_text(text)
    with mirror({}):
        report = node.run_json("catalog", "sync", file, "--dry-run", check=False)
    requested = sorted(line["name"] for line in report if "404" in line["detail"])
    results.expect("the examples whose checksums are requested", sorted(tomllib.loads(text)["images"]), requested)


def check_catalog(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = catalog_node(sandbox).start()
    expect_examples_accepted(results, node)

    (current,) = node.call("GET", "/v2/images")["images"]
    unchanged = [{"action": "current", "id": current["id"]}]
    results.expect("the current build is not imported again", unchanged, sync(node, 3))
    results.expect("the build that was rolled back is not imported again", unchanged, sync(node, 4))
    older = sync(node, 1, check=False)[0]
    results.expect(f"an older signature is refused ({older['detail']})", True, "is older" in older["detail"])
    expect_responses(results, node, fixture)

    report = sync(node, 5)
    actions = [{"action": "import"}, {"action": "hide", "id": current["id"]}, {"action": "keep"}, {"action": "keep"}]
    results.expect("a new build replaces the current one", actions, report)
    # Once a version has been hidden for 30 days, it is kept because there is no Nova to ask.
    reason = report[-1]["detail"]
    has_time = "hidden for only" in reason or "use is unknown" in reason
    results.expect(f"the time since which a version is hidden is known ({reason})", True, has_time)
    fields = {key: current[key] for key in COMMON_FIELDS}
    fields |= {"glimpse_catalog_serial": "5", "glimpse_catalog_skipped": sha256(BUILDS[4])}
    results.expect("the new version", [fields], node.call("GET", "/v2/images")["images"])
    expect_data(results, node, f"/v2/images/{report[0]['id']}", BUILDS[5])

    node.run_json("catalog", "rollback", NAME)
    restored = [{"id": current["id"], "name": NAME}]
    results.expect("a rollback publishes the recorded version", restored, node.call("GET", "/v2/images")["images"])


def sync_unsigned(node, files):
    with mirror(files):
        return node.run_json("catalog", "sync", "catalog.toml", check=False)


def record_catalog_history(sandbox):
    node = catalog_node(sandbox).start()
    file = node.folder / "catalog.toml"
    file.write_text(UNSIGNED_CATALOG.replace('"daily"', '"daily", hw_rng_model = "virtio"'))
    kept, deleted = (sync_unsigned(node, build_files(number))[0]["id"] for number in (1, 2))
    node.call("DELETE", f"/v2/images/{deleted}")
    sync_unsigned(node, build_files(2))
    synced_at = int(time.time())
    sync_unsigned(node, {})
    if [image["id"] for image in node.call("GET", "/v2/images")["images"]] != [kept]:
        raise StepError("the sync did not restore the previous version")
    node.stop()

    # The operator removes the property from the file, and upgrades before the next sync.
    file.write_text(UNSIGNED_CATALOG)
    sandbox.release.save("expected/catalog-history.json", {"current": kept, "synced_at": synced_at})
    sandbox.release.pack("catalog-history", "catalog")


def check_catalog_history(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    recorded = sandbox.release.load(f"expected/{fixture}.json")
    node = catalog_node(sandbox).start()
    report = node.run("doctor", "catalog", "--config", node.config, check=False).stdout
    results.expect(f"the doctor reports the failed sync ({report.strip()})", True, NAME in report and "404" in report)
    error = time.time() - node.metric("catalog_sync_age_seconds") - recorded["synced_at"]
    results.expect(f"the time of the last successful sync is known ({error:.0f} s off)", True, abs(error) < 60)

    sync_unsigned(node, build_files(2))
    images = node.call("GET", "/v2/images")["images"]
    results.expect("the deleted build is not imported again", [{"id": recorded["current"]}], images)
    results.expect("the property that the file no longer sets is removed", False, "hw_rng_model" in images[0])

    node.run_json("catalog", "forget", NAME)
    imported = sync_unsigned(node, build_files(2))[0]
    results.expect("without the history, that build is imported", "import", imported["action"])
    expect_data(results, node, f"/v2/images/{imported['id']}", BUILDS[2])


def check_catalog_logins(results, sandbox, _):
    """A dry run cannot find out the project of its login, and says what it assumes unless the history has one."""
    sandbox.release.unpack("catalog-history")
    node = catalog_node(sandbox).start()
    with mirror(build_files(1)):
        output = node.run("catalog", "sync", "catalog.toml", "--dry-run", "--config", node.config)
    results.expect("the dry run has to assume a project", False, "assuming" in output.stderr)
