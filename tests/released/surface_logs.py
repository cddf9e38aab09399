"""Lists the log targets that work in `log.level`.

The probes look at which lines a filter selects, not at the text of the `target` field. A build may therefore move a
module, as long as the old target still selects its lines.
"""

import json

from log_targets import NODE_CRATES, TRIGGERS
from log_triggers import send_anonymous_request
from nodes import Node, poll
from results import StepError

UNKNOWN_TARGET = "no_such_target"


def only(target):
    """Returns the `log.level` that enables one target."""
    # Filters match by text prefix, so glimpse_node::data would also select glimpse_node::data_dir.
    siblings = [other for other in TRIGGERS if other.startswith(target + "_")]
    return ",".join(["off", f"{target}=trace", *(f"{sibling}=off" for sibling in siblings)])


def logged_targets(node):
    """Returns the `target` fields of the complete JSON lines in the node's log."""
    lines = node.log.read_text(encoding="utf-8", errors="replace").split("\n")[:-1]
    return {json.loads(line)["target"] for line in lines if line.startswith("{")}


def is_known(sandbox, target):
    """Returns whether `glimpse check` accepts the target without a warning."""
    node = Node(sandbox, "check", LOG__LEVEL=f"off,{target}=trace")
    report = json.loads(node.run("check", "--config", node.config, "-o", "json", check=False).stdout)
    return report["ok"] and all(warning["key"] != "log.level" for warning in report["warnings"])


def verify_controls(sandbox, _):
    """Fails if an unknown target passes the probes, because they would then prove nothing."""
    if is_known(sandbox, UNKNOWN_TARGET):
        raise StepError("`glimpse check` does not warn about an unknown log target")
    node = send_anonymous_request(sandbox, LOG__LEVEL=only(UNKNOWN_TARGET))
    node.stop()
    if targets := logged_targets(node):
        raise StepError(f"log.level = {only(UNKNOWN_TARGET)!r} did not suppress {sorted(targets)}")


def collect_known_targets(sandbox, inventory):
    for target in TRIGGERS:
        inventory.add(f"log target {target}", ["known to glimpse check"] if is_known(sandbox, target) else [])


def targets_by_trigger():
    groups = {}
    for target, trigger in TRIGGERS.items():
        if trigger is not None:
            groups.setdefault(trigger, []).append(target)
    return groups


def select_lines(trigger, sandbox, target):
    """Runs an activity with only `target` enabled, and returns the `target` fields of the first lines."""
    sandbox.reset()
    node = trigger(sandbox, LOG__LEVEL=only(target))
    selected = poll(lambda: logged_targets(node))
    if not selected:
        raise StepError(f"{trigger.__name__} logged nothing with log.level = {only(target)!r}")
    return selected


def collect_selected_targets(trigger, sandbox, inventory):
    """Probes each target that logs during one activity."""
    modules = {}
    for target in targets_by_trigger()[trigger]:
        selected = select_lines(trigger, sandbox, target)
        inventory.add(f"log target {target}", ["selects lines"])
        if target != "glimpse_node" and target.partition("::")[0] in NODE_CRATES:
            modules[target] = selected
    if not modules:
        return
    # The target glimpse_node must select the lines of all of the node's crates, wherever a module has moved.
    sandbox.reset()
    node = trigger(sandbox, LOG__LEVEL=only("glimpse_node"))
    for target, selected in modules.items():
        if not poll(lambda selected=selected: logged_targets(node) & selected):
            raise StepError(f"log.level = {only('glimpse_node')!r} does not select the lines of {target}")
        inventory.add(f"log target {target}", ["included in glimpse_node"])
