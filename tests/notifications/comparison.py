"""The scenario that makes the same calls to Glance and to a node, and compares their notifications."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import accepted
import calls
import capture
from capture import Record
from lab import Lab
from listener import Event, Message
from rig.waiting import require

GLANCE_VHOST = "glance"

# Every event that a call can cause. Glance also has `task.delete`, but its API does not delete tasks.
EVENTS = {
    "image": "create update delete prepare upload upload(ERROR) activate send",
    "image.member": "create update delete",
    "task": "create run processing success failure",
    "metadef_namespace": "create update delete delete_objects delete_properties delete_tags",
    "metadef_object": "create update delete",
    "metadef_property": "create update delete",
    "metadef_resource_type": "create delete",
    "metadef_tag": "create update delete",
}

# Values that differ between any two runs. Only their format is compared.
VARIABLE = {
    "<uuid>": r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}",
    "<time>": r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ",
    "<timestamp>": r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d{6})?",
}

# A field, with its value in Glance's event and in the node's.
Difference = tuple[str, str, str]


def flatten(path: str, value: object) -> Iterator[tuple[str, str]]:
    """Yields each value as JSON. An object inside the payload yields its own keys."""
    if isinstance(value, dict):
        yield path, "object"
        for key, inner in value.items():
            yield from flatten(f"{path}.{key}", inner)
    else:
        yield path, json.dumps(sorted(value) if path == "payload.tags" else value, sort_keys=True)


def fields(event: Event, message: Message, symbols: dict[str, str]) -> dict[str, str]:
    notification = message.notification()
    values = {
        **vars(event),
        "keys": sorted(notification),
        "unique_id": bool(re.fullmatch("[0-9a-f]{32}", notification.get("_unique_id", ""))),
        "envelope": {key: value for key, value in message.body.items() if key != "oslo.message"},
        "amqp": {"exchange": message.exchange, "routing_key": message.routing_key, **message.properties},
    }
    result = {}
    for path, text in (pair for name, value in values.items() for pair in flatten(name, value)):
        for symbol, image in symbols.items():
            text = text.replace(image, symbol)
        for symbol, pattern in VARIABLE.items():
            text = re.sub(pattern, symbol, text)
        result[path] = text
    return result


def label(event: Event) -> str:
    """Returns a name by which events are paired. It has the status for `image.update`, which a call may send often."""
    return f"{event.name}({event.payload.get('status')})" if event.name == "image.update" else event.name


def compare_fields(name: str, theirs: dict[str, str], ours: dict[str, str]) -> list[Difference]:
    pairs = ((path, theirs.get(path, "absent"), ours.get(path, "absent")) for path in theirs | ours)
    return [(f"{name} {path}", their, our) for path, their, our in pairs if their != our]


def differences(theirs: Record, ours: Record) -> Iterator[Difference]:
    """Pairs each event of the node with the most similar one of Glance that has the same label."""
    if theirs.answer.status != ours.answer.status:
        yield "status", str(theirs.answer.status), f"{ours.answer.status} {ours.answer.body[:300]!r}"
    labels = [label(event) for event in theirs.events]
    unpaired = {index: fields(*pair, theirs.symbols) for index, pair in enumerate(theirs.pairs())}
    order = []
    for event, message in ours.pairs():
        name, own = label(event), fields(event, message, ours.symbols)
        candidates = {it: compare_fields(name, unpaired[it], own) for it in unpaired if labels[it] == name}
        if not candidates:
            yield name, "absent", "sent"
            continue
        index = min(candidates, key=lambda it: len(candidates[it]))
        yield from candidates[index]
        del unpaired[index]
        order.append(index)
    for index in unpaired:
        yield labels[index], "sent", "absent"
    for field, prefix in (("order", ""), ("order of image events", "image."), ("order of task events", "task.")):
        selected = [index for index in order if labels[index].startswith(prefix)]
        their_order, our_order = (" ".join(labels[index] for index in it) for it in (sorted(selected), selected))
        if their_order != our_order:
            yield field, their_order, our_order


def check(theirs: list[Record], ours: list[Record]) -> list[str]:
    """Returns the differences that differences.toml does not list, and its entries that match none."""
    known, problems = accepted.Accepted(Path(__file__).with_name("differences.toml")), []
    for their, our in zip(theirs, ours, strict=True):
        call = their.call
        found = [
            it for it in differences(their, our) if not known.take(call.name, call.request.line(), call.status, it)
        ]
        if found:
            lines = [f"call {call.name}"]
            lines += [
                f"  {side} sent: {' '.join(map(label, it.events))}" for side, it in (("Glance", their), ("node", our))
            ]
            lines += [f"  {field}: Glance {a}, node {b}" for field, a, b in dict.fromkeys(found)]
            problems.append("\n".join(lines))
    return problems + [f"differences.toml: nothing matches {entry.name()}" for entry in known.unused()]


def same_events(lab: Lab) -> None:
    """The same calls cause the same events with the same fields as in Glance, apart from differences.toml."""
    all_calls = calls.all_calls(lab.enter_context(calls.web_server()).url)
    lab.broker.start()
    glance = capture.start_glance(lab.folder / "glance", lab.broker.url(GLANCE_VHOST))
    lab.callback(glance.stop)

    # The node has Glance's configuration, with stores and a virtual host of its own.
    text = Path(glance.folder, "etc", "glance-api.conf").read_text()
    for name in ("store1", "store2", "staging"):
        text = text.replace(f"{glance.folder}/{name}", str(lab.folder / name))
    glance_conf = Path(glance.folder, "etc", "node.conf")
    glance_conf.write_text(text.replace(lab.broker.url(GLANCE_VHOST), lab.broker.url(lab.vhost)))
    node = lab.start_node(glance_conf)

    theirs = capture.capture(glance, lab.broker, GLANCE_VHOST, all_calls)
    (lab.folder / "glance.md").write_text(capture.report(theirs))
    unexpected = [(it.call.name, it.answer) for it in theirs if it.answer.status != it.call.status]
    require(not unexpected, f"Glance responded {unexpected}; see {glance.folder}/reference.log")
    expected = {f"{group}.{name}" for group, names in EVENTS.items() for name in names.split()}
    seen = {event.name for record in theirs for event in record.events}
    require(seen == expected, f"Glance's events differ from the list in {sorted(seen ^ expected)}")

    ours = capture.capture(node, lab.broker, lab.vhost, all_calls)
    (lab.folder / "node.md").write_text(capture.report(ours))
    counts = [sum(len(record.events) for record in records) for records in (theirs, ours)]
    print(f"  {len(all_calls)} calls: {counts[0]} events of Glance, {counts[1]} of the node")
    problems = check(theirs, ours)
    require(not problems, "\n".join([*problems, f"All payloads are in glance.md and node.md in {lab.folder}."]))
