"""Records and checks `usage`: a node whose file `USAGE` has last uses and a sample of the used space."""

import json
import time
import zlib

import dataset
from dataset import IMAGE
from expectations import expect_new_image, expect_responses
from nodes import Node
from queries import observe_all
from results import StepError

DAY = 86_400
QUERIES = [f"admin GET /v2/images?os_glance_last_use={order}" for order in ("show", "asc", "desc")]


def record_usage(sandbox):
    node = Node(sandbox, "usage").start()
    for name in ("shared", "community"):
        dataset.add_image(node, name)
    node.call("GET", IMAGE["shared"] + "/file", user="alice")
    # A report takes the first sample of the used space.
    node.run_json("usage")
    responses = observe_all(node, QUERIES)
    if not any(image["os_glance_last_used_at"] for image in responses[QUERIES[0]]["json"]["images"]):
        raise StepError("the download did not count as a use")
    node.stop()
    sandbox.release.save("expected/usage.json", responses)
    sandbox.release.pack("usage")


def set_sample_times(file, seconds):
    saved = json.loads(file.read_text().partition("\n")[2])
    for samples in saved["history"].values():
        for sample in samples:
            sample[0] = seconds
    text = json.dumps(saved, separators=(",", ":"))
    file.write_text(f"{zlib.crc32(text.encode()):08x}\n{text}")


def check_usage(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture)
    # A node ignores samples that are older than two weeks.
    set_sample_times(node.folder / "data/USAGE", int(time.time()) - DAY)
    expect_responses(results, node.start(), fixture)
    node.stop()
    expect_responses(results, node.start(), fixture)

    _, data = expect_new_image(results, node)
    store = next(row for row in node.run_json("usage")["stores"] if row["name"] == "local")
    growth = (store["growth_bytes_per_day"] or 0) / len(data)
    results.expect(f"the daily growth is one new image ({growth})", True, 0.98 <= growth <= 1)
    results.expect("the type of the forecast", int, type(store["full_at"]))
    forecast = node.metric('usage_full_timestamp_seconds{store="local",node=""}')
    results.expect("the forecast is a metric", True, forecast is not None)
