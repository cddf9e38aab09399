"""Makes the calls to one service and records the notifications that each of them causes."""

import contextlib
import dataclasses
import json
import os
import sys
from pathlib import Path

import servers
import wire
from broker import Broker
from calls import PATCH, Call
from listener import Event, Listener, Message, Tap
from rig.waiting import Failure, require
from waiting import until

PERSONAS = wire.personas(0)
MARKER = "00000000-0000-4000-8000-000000000001"

GLANCE = """
[DEFAULT]
enabled_backends = store1:file,store2:file,web:http
default_publisher_id = image.example
[web]
[oslo_messaging_notifications]
driver = messagingv2
transport_url = {url}
"""


@dataclasses.dataclass
class Record:
    """The response to a call, and its notifications in the order of publication."""

    call: Call
    answer: wire.Answer
    events: list[Event]
    messages: list[Message]
    # The IDs of the images by the symbols that the calls use for them.
    symbols: dict[str, str]

    def pairs(self) -> list[tuple[Event, Message]]:
        return list(zip(self.events, self.messages, strict=True))


def start_glance(folder: Path, transport_url: str) -> servers.Service:
    """Starts the Glance that is installed for this Python."""
    # An import task runs qemu-img through `sys.executable`, which would be uWSGI itself.
    os.environ["UWSGI_PY_SYS_EXECUTABLE"] = sys.executable
    return servers.reference(str(folder), sys.prefix, {}, more=GLANCE.format(url=transport_url))


class Recorder:
    """After each call it renames a marker image. The events before that of the marker belong to the call."""

    def __init__(self, service: servers.Service, listener: Listener, tap: Tap) -> None:
        self.peer, self.listener, self.tap = wire.Peer(service), listener, tap
        self.pending: list[Message] = []
        self.send(wire.Request("admin", "POST", "/v2/images", body={"id": MARKER}))

    def send(self, request: wire.Request) -> wire.Answer:
        return self.peer.send(request, PERSONAS[request.persona])

    def has_arrived(self, event_type: str, **fields: str) -> bool:
        self.pending += self.tap.take()
        bodies = (message.notification() for message in self.pending)
        return any(
            it["event_type"] == event_type and all(it["payload"][k] == fields[k] for k in fields) for it in bodies
        )

    def tasks_have_ended(self) -> bool:
        tasks = self.send(wire.Request("admin", "GET", "/v2/tasks")).json()["tasks"]
        return all(task["status"] in ("success", "failure") for task in tasks)

    def record(self, call: Call) -> Record:
        answer = self.send(call.request)
        if call.last and answer.status == call.status:
            # The comparison reports a missing event, together with those that did arrive.
            with contextlib.suppress(Failure):
                until(call.last, lambda: self.has_arrived(call.last), 15)
                if call.last == "task.success":
                    until("task.run", lambda: self.has_arrived("task.run"), 5)
            # Glance announces the end of a task before it saves the task, and SQLite allows only one writer.
            until("the tasks to end", self.tasks_have_ended)
        rename = [{"op": "replace", "path": "/name", "value": f"after {call.name}"}]
        marked = self.send(wire.Request("admin", "PATCH", f"/v2/images/{MARKER}", PATCH, rename))
        require(marked.status == 200, f"renaming the marker image: {marked}")
        until(f"the marker after {call.name}", lambda: self.has_arrived("image.update", name=f"after {call.name}"))
        messages = [message for message in self.pending if MARKER not in json.dumps(message.body)]
        self.pending = []
        ids = [message.notification()["message_id"] for message in messages]
        until(
            f"oslo.messaging to accept {messages}", lambda: set(ids) <= {it.message_id for it in self.listener.events}
        )
        events = {event.message_id: event for event in self.listener.events}
        return Record(call, answer, [events[message_id] for message_id in ids], messages, self.peer.symbols)


def capture(service: servers.Service, broker: Broker, vhost: str, calls: list[Call]) -> list[Record]:
    with contextlib.closing(Listener(broker, vhost)) as listener, contextlib.closing(Tap(broker, vhost)) as tap:
        tap.attach()
        recorder = Recorder(service, listener, tap)
        return [recorder.record(call) for call in calls]


def report(records: list[Record]) -> str:
    """Returns the records as Markdown. A payload shows only what changed since the last one of the same object."""
    first = next(message for record in records for message in record.messages)
    lines = ["## The first AMQP message", "", f"    {json.dumps(dataclasses.asdict(first))}"]
    for record in records:
        lines += ["", f"## {record.call.name}", "", f"`{record.call.request.line()[:200]}`: {record.answer.status}", ""]
        previous: dict = {}
        for event in record.events:
            shown, payload = json.dumps(event.payload), event.payload
            if isinstance(payload, dict) and "id" in payload:
                if before := previous.get(payload["id"]):
                    changed = {key: value for key, value in payload.items() if before.get(key, ...) != value}
                    removed = [key for key in before if key not in payload]
                    shown = f"as before, with {json.dumps(changed)}" + (f", without {removed}" if removed else "")
                previous[payload["id"]] = payload
            lines.append(f"- {event.name}: {shown}")
        if not record.events:
            lines.append("No events.")
    return "\n".join(lines) + "\n"
