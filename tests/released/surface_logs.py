"""Lists the documented log targets that work in `log.level`."""

import json

from nodes import Node, poll, send
from results import StepError

UNKNOWN_TARGET = "no_such_target"


def send_anonymous_request(sandbox, **settings):
    node = Node(sandbox, "node", **settings).start()
    send(node.port, "GET", "/v2/images")
    return node


def expire_deleted_image(sandbox, **settings):
    sandbox.release.unpack("stopped")
    return Node(sandbox, "stopped", WORKERS__REAPER__KEEP_DELETED="1s", **settings).start()


# Maps each target to an activity that makes it log, or to None if no cheap activity does.
TARGETS = {
    "glimpse_api": send_anonymous_request,
    "glimpse_registry": None,
    "glimpse_workers::reaper": expire_deleted_image,
}


def only(target):
    return f"off,{target}=trace"


def logged_targets(node):
    """Returns the `target` fields of the complete JSON lines in the node's log."""
    lines = node.log.read_text(encoding="utf-8", errors="replace").split("\n")[:-1]
    return {json.loads(line)["target"] for line in lines if line.startswith("{")}


def is_known(sandbox, target):
    """Returns whether `glimpse check` accepts the target without a warning."""
    report = Node(sandbox, "check", LOG__LEVEL=only(target)).run_json("check", check=False)
    return report["ok"] and all(warning["key"] != "log.level" for warning in report["warnings"])


def verify_controls(sandbox, _):
    """Fails if an unknown target passes the probes, because they would then prove nothing."""
    if is_known(sandbox, UNKNOWN_TARGET):
        raise StepError("`glimpse check` does not warn about an unknown log target")
    node = send_anonymous_request(sandbox, LOG__LEVEL=only(UNKNOWN_TARGET))
    node.stop()
    if targets := logged_targets(node):
        raise StepError(f"log.level = {only(UNKNOWN_TARGET)!r} did not suppress {sorted(targets)}")


def collect_targets(sandbox, inventory):
    for target, activity in TARGETS.items():
        sandbox.reset()
        name = f"log target {target}"
        inventory.add(name, ["known to glimpse check"] if is_known(sandbox, target) else [])
        if activity:
            node = activity(sandbox, LOG__LEVEL=only(target))
            inventory.add(name, ["selects lines"] if poll(lambda node=node: logged_targets(node)) else [])
