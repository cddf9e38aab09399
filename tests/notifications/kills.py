"""Scenarios that kill nodes and the broker with SIGKILL while clients make changes, and then check every event.

The seed determines the requests of each client, the faults, and the number of changes between them. It does not
determine how threads and processes interleave.
"""

import collections
import random
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from calls import PATCH
from lab import Lab
from listener import Listener
from nodes import Node
from rig.ports import free_port
from rig.waiting import require
from waiting import until

CLIENTS = 8

# The first topic's queue keeps every message for the final check. oslo.messaging reads the second during the faults.
TOPICS = "notifications,metering"

# A change is an image ID, an event type and the name that the change gives to the image. No change is sent twice.
Change = tuple[str, str, str]


def change_of(notification: dict) -> Change:
    kind, payload = notification["event_type"], notification["payload"]
    return payload["id"], kind, "" if kind == "image.delete" else payload["name"]


class Clients:
    """Each client changes images of its own, one request at a time, through any of the nodes."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes, self.stopped = nodes, threading.Event()
        self.paused = False
        self.acknowledged: list[Change] = []
        self.unacknowledged: list[Change] = []

    def run(self, seed: str) -> None:
        choices = random.Random(seed)
        while not self.stopped.is_set():
            image = str(uuid.UUID(int=choices.getrandbits(128), version=4))
            for change, node in [(change, choices.choice(self.nodes)) for change in self.plan(image, choices)]:
                if self.stopped.is_set() or not self.make(change, node) and change[1] == "image.create":
                    break

    @staticmethod
    def plan(image: str, choices: random.Random) -> Iterator[Change]:
        yield image, "image.create", "0"
        for version in range(1, choices.randint(2, 30)):
            yield image, "image.update", str(version)
        if choices.random() < 0.5:
            yield image, "image.delete", ""

    def make(self, change: Change, node: Node) -> bool:
        until("the broker to start", lambda: not self.paused or self.stopped.is_set(), 180)
        image, kind, name = change
        if kind == "image.create":
            answer = node.send("POST", "/v2/images", {"id": image, "name": name})
        elif kind == "image.update":
            answer = node.send(
                "PATCH", f"/v2/images/{image}", [{"op": "replace", "path": "/name", "value": name}], PATCH
            )
        else:
            answer = node.send("DELETE", f"/v2/images/{image}")
        succeeded = 200 <= answer.status < 300
        (self.acknowledged if succeeded else self.unacknowledged).append(change)
        if not succeeded:
            # Without this backoff the clients would take the CPU from the node that is starting.
            time.sleep(0.02)
        return succeeded

    def wait_for(self, count: int) -> None:
        """Waits until `count` more changes are acknowledged. Fails if there is none for a minute."""
        goal = len(self.acknowledged) + count
        while (done := len(self.acknowledged)) < goal:
            until("a change to be acknowledged", lambda: len(self.acknowledged) > done)


def publisher(nodes: list[Node]) -> Node:
    """Waits until a node publishes events, and returns it."""
    before = [node.metric("sent_total") for node in nodes]
    pairs = list(zip(nodes, before, strict=True))
    return until("a node to publish", lambda: [node for node, sent in pairs if node.metric("sent_total") != sent])[0]


def inject(lab: Lab, fault: str, clients: Clients, changes_while_down: int) -> None:
    """Kills the victims of the fault while events are being published, and starts them again."""
    nodes = lab.nodes
    victims = {"publisher": [publisher(nodes)], "all nodes": nodes, "broker": []}.get(fault)
    if victims is None:
        leader = until("a leader", nodes[0].leader)
        victims = [node for node in nodes if (node.name == leader) == (fault == "leader")][:1]
    print(f"  after {len(clients.acknowledged)} changes: kill {fault}", *(node.name for node in victims), flush=True)
    if fault == "broker":
        lab.broker.kill()
    for node in victims:
        node.kill()
    if len(victims) < len(nodes):
        clients.wait_for(changes_while_down)
    # The broker takes so long to start that the clients would make most of their changes meanwhile.
    clients.paused = fault == "broker"
    lab.broker.start()
    clients.paused = False
    for node in victims:
        node.spawn()
    for node in victims:
        node.wait_until_ready()


def current_names(node: Node) -> dict[str, str]:
    names, path = {}, "/v2/images?limit=1000"
    while path:
        page = node.send("GET", path).json()
        names |= {image["id"]: image["name"] for image in page["images"]}
        path = page.get("next")
    return names


def find_problems(acknowledged: list[Change], delivered: list[dict], names: dict[str, str]) -> list[str]:
    """`delivered` is in the order of the queue, and `names` has the final name of each image that exists."""
    problems = []
    first: dict[Change, dict] = {}
    for notification in delivered:
        if (original := first.setdefault(change_of(notification), notification)) != notification:
            problems.append(f"a duplicate differs:\n  {original}\n  {notification}")
    ids = collections.Counter(notification["message_id"] for notification in first.values())
    problems += [f"{count} events have the message_id {it}" for it, count in ids.items() if count > 1]
    problems += [f"lost: {change}" for change in acknowledged if change not in first]

    # A change without a response may have taken effect at any later time, or never.
    position = {change: index for index, change in enumerate(first)}
    previous: dict[str, Change] = {}
    for change in filter(first.__contains__, acknowledged):
        if position[previous.get(change[0], change)] > position[change]:
            problems.append(f"out of order: {change} arrived before {previous[change[0]]}")
        previous[change[0]] = change

    # This also finds an event without a change, and an unacknowledged change without an event.
    last = {image: name for image, _, name in first}
    for image in last.keys() | names.keys():
        if last.get(image, "") != names.get(image, ""):
            problems.append(f"image {image} is named {names.get(image)!r}, but its last event has {last.get(image)!r}")
    return problems


def wait_for_listener(listener: Listener, message_ids: set[str]) -> None:
    """Waits until the listener has every event. Fails if it gets nothing for a minute."""
    missing = set(message_ids)
    seen = 0
    while missing:
        events = until(f"the listener to get {len(missing)} more events", lambda at=seen: listener.events[at:])
        missing -= {event.message_id for event in events}
        seen += len(events)
    print(f"  oslo.messaging got all {len(message_ids)} events, in {seen} messages")


def run(lab: Lab, faults: list[str], changes: int) -> None:
    seed = lab.options.seed
    print(f"  seed {seed}", flush=True)
    choices, clients = random.Random(seed), Clients(lab.nodes)
    faults = faults * lab.options.scale
    changes *= lab.options.scale
    choices.shuffle(faults)
    step = changes // len(faults) // 2
    listener = lab.listen("metering", amqp_durable_queues=True)
    with ThreadPoolExecutor(CLIENTS) as pool:
        running = [pool.submit(clients.run, f"{seed}-{number}") for number in range(CLIENTS)]
        try:
            for fault in faults:
                clients.wait_for(choices.randint(step // 2, step))
                inject(lab, fault, clients, choices.randint(step // 2, step))
            clients.wait_for(max(step // 2, changes - len(clients.acknowledged)))
        finally:
            clients.stopped.set()
    for client in running:
        client.result()

    names = current_names(lab.nodes[0])
    lab.nodes[0].wait_until_published(120)
    delivered = [message.notification() for message in lab.tap().take("notifications.info")]
    unique_ids = {notification.pop("_unique_id") for notification in delivered}
    duplicates = len(delivered) - len({notification["message_id"] for notification in delivered})
    print(f"  {len(clients.acknowledged)} changes acknowledged, {len(clients.unacknowledged)} not")
    print(f"  {len(delivered)} messages, of which {duplicates} are duplicates")
    problems = find_problems(clients.acknowledged, delivered, names)
    (lab.folder / "delivered.txt").write_text("".join(f"{it['message_id']} {change_of(it)}\n" for it in delivered))
    (lab.folder / "problems.txt").write_text("\n".join(problems))
    require(not problems, "\n".join([f"{len(problems)} problems, all in {lab.folder}/problems.txt:", *problems[:30]]))
    wait_for_listener(listener, {notification["message_id"] for notification in delivered})
    require(len(unique_ids) == len(delivered), f"{len(delivered) - len(unique_ids)} messages repeat a _unique_id")


def kill_cluster(lab: Lab) -> None:
    """10,000 changes on three nodes lose no event while the nodes and the broker are killed."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    members = ",".join(f"node-{number}@{address}" for number, address in enumerate(addresses, 1))
    glance_conf = lab.glance_conf(topics=TOPICS, amqp_durable_queues=True)
    for address in addresses:
        lab.new_node(glance_conf, {"cluster.listen": address, "cluster.bootstrap": members}).spawn()
    for node in lab.nodes:
        node.wait_until_ready()
    run(lab, ["leader", "leader", "follower", "publisher", "publisher", "all nodes", "broker", "broker"], 10_000)


def kill_sqlite(lab: Lab) -> None:
    """1,000 changes on SQLite lose no event while the node and the broker are killed."""
    settings = {"registry.type": "sqlite", "registry.url": f"sqlite:///{lab.folder}/glance.db"}
    # In RabbitMQ 3.10, a quorum queue may never elect a leader if the broker is killed just after declaring it.
    node = lab.new_node(lab.glance_conf(topics=TOPICS, amqp_durable_queues=True), settings)
    migrated = node.command("registry", "migrate")
    require(migrated.returncode == 0, f"registry migrate: {migrated.stderr}")
    node.spawn()
    node.wait_until_ready()
    run(lab, ["publisher", "publisher", "broker"], 1_000)
