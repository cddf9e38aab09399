"""Scenarios in which the broker refuses a message or a queue."""

from brokers import expect_created
from lab import Lab
from listener import PREFETCH
from nodes import Node
from rig.waiting import require
from waiting import until


def full_queue(lab: Lab) -> None:
    """While one topic's queue is full, another's listener neither stalls nor gets a duplicate for each retry."""
    listener = lab.listen()
    channel = lab.tap().channel
    channel.queue_declare("full.info", auto_delete=False, arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    quick = {"workers.first_backoff": "10ms", "notifications.max_backoff": "20ms"}
    node = lab.start_node(lab.glance_conf(topics="notifications,full"), quick)
    images = [node.create()]
    until("more retries than the prefetch", lambda: (node.metric("failures_total") or 0) > PREFETCH, 180)
    expect_created(listener, images)
    require(len(listener.events) == 1, f"the listener got the event {len(listener.events)} times")

    # A restarted node sends the event again. oslo.messaging acknowledges only what it passes on.
    node.kill()
    node.spawn()
    node.wait_until_ready()
    until("the listener to pass on the resent event", lambda: len(listener.events) == 2)
    channel.queue_delete("full.info")
    images.append(node.create())
    expect_created(listener, images)
    node.wait_until_published()
    expect_created(lab.listen("full"), images)


def create_among_oversized(node: Node) -> list[str]:
    """Creates 20 images whose events exceed the broker's limit, and returns 40 small ones from between them."""
    small = []
    for _ in range(20):
        small.append(node.create())
        node.create(a="x" * 40_000, b="x" * 40_000)
        small.append(node.create())
    return small


def expect_oversized_dropped(node: Node) -> None:
    node.wait_until_published()
    counts = node.metric("sent_total"), node.metric("oversized_total")
    require(counts == (40, 20), f"the events sent and dropped are {counts}")
    until("the drop in the log", lambda: "exceeds the destination's size limit" in node.log())


def oversized_events(lab: Lab) -> None:
    """Events above the broker's `max_message_size` are dropped, and the others of their batch arrive."""
    node = lab.start_node(lab.glance_conf())
    lab.broker.kill()
    images = create_among_oversized(node)
    lab.broker.start()
    expect_oversized_dropped(node)
    expect_created(lab.listen(), images)


def rabbitmq_4(lab: Lab) -> None:
    """With the default settings, events reach a RabbitMQ 4 that refuses transient queues and large messages."""
    lab.use_rabbitmq_4("deprecated_features.permit.transient_nonexcl_queues = false\n")
    node = lab.start_node(lab.glance_conf())
    images = create_among_oversized(node)
    expect_oversized_dropped(node)
    require("durable_queues" in node.log(), "the log does not name the setting")
    expect_created(lab.listen(amqp_durable_queues=True), images)
