"""Checks that several fixtures share: recorded responses, image data and new writes."""

import time

import dataset
from queries import observe, sha256
from results import StepError


def is_download(query):
    return "/file" in query


def require_later_clock(edge):
    """Call this before an unpacked edge starts."""
    recorded_at = (edge.folder / "data/edge/RIGHTS").stat().st_mtime
    if time.time() <= recorded_at:
        date = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(recorded_at))
        raise StepError(
            f"the system clock is earlier than the fixture ({date}), "
            "and an edge discards its cached authorizations when the clock goes back. Correct the clock."
        )


def expect_responses(results, node, fixture, selected=lambda query: True):
    recorded = node.sandbox.release.load(f"expected/{fixture}.json")
    queries = list(filter(selected, recorded))
    if not queries:
        raise StepError(f"expected/{fixture}.json has no query for this step")
    for query in queries:
        # A failure shows only the first differences, so the status is compared first.
        expected = {"status": recorded[query]["status"]} | recorded[query]
        results.expect(query, expected, observe(node, query))


def expect_data(results, node, path, data):
    expected = {"status": 200, "sha256": sha256(data)}
    results.expect(f"the data of {path}", expected, observe(node, f"admin GET {path}/file"))


def expect_new_image(results, node):
    """Uploads and downloads a new image, and returns its path and data."""
    image = node.call("POST", "/v2/images", {"name": "new", **dataset.RAW}, "alice")
    path, data = f"/v2/images/{image['id']}", dataset.content("new", dataset.MIB + 7)
    node.call("PUT", path + "/file", data, "alice", dataset.OCTET_STREAM)
    expect_data(results, node, path, data)
    return path, data


def expect_durable_write(results, node):
    path, data = expect_new_image(results, node)
    node.kill()
    expect_data(results, node.start(), path, data)


def expect_refusal(results, subject, reason, done):
    """Checks that the finished command `done` has failed with a message that contains `reason`."""
    message = reason if reason in done.stderr else done.stderr.strip()
    results.expect(subject, {"failed": True, "message": reason}, {"failed": done.returncode != 0, "message": message})
