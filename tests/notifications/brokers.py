"""Scenarios for the ways in which a broker can be set up, and in which it can refuse a node."""

import re
import subprocess
from pathlib import Path

from broker import PASSWORD, USER
from lab import Lab
from listener import Listener
from nodes import Node
from rig.ports import free_port
from rig.waiting import require
from waiting import until


def expect_created(listener: Listener, images: list[str]) -> None:
    """Requires that the listener gets `image.create` for exactly these images, in this order."""

    def created() -> list[str]:
        return list(dict.fromkeys(it.payload["id"] for it in listener.events if it.event_type == "image.create"))

    until(f"image.create for {len(images)} images", lambda: len(created()) >= len(images))
    require(created() == images, f"the listener got {created()} instead of {images}")


def reconfigure(node: Node, glance_conf: Path) -> None:
    node.stop()
    node.convert(glance_conf)
    node.spawn()
    node.wait_until_ready()


def create_while_refused(node: Node, reason: str, backlog: int = 1) -> str:
    """Creates an image whose event cannot be published. The log must give a reason that matches `reason`."""
    image = node.create()
    until("a failure to be counted", lambda: node.metric("failures_total"))
    until(f"/{reason}/ in the log", lambda: re.search(reason, node.log(), re.IGNORECASE), 10)
    require(node.metric("sent_total") == 0, "the node has published an event")
    require(node.metric("backlog") == backlog, f"the backlog is {node.metric('backlog')} instead of {backlog}")
    return image


def make_certificates(folder: Path) -> None:
    """Makes `ca`, the unrelated `other-ca`, and `server` and `client`, which `ca` signs."""
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=critical,CA:FALSE"]
    server = [*signed, "-addext", "subjectAltName=IP:127.0.0.1"]
    for name, more in (("ca", []), ("other-ca", []), ("server", server), ("client", signed)):
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        command += ["-days", "2", "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem", *more]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)


def tls_conf(lab: Lab, ca: str = "ca", host: str = "127.0.0.1", **more: Path) -> Path:
    url = f"rabbit://{USER}:{PASSWORD}@{host}:{lab.broker.tls_port}/{lab.vhost}"
    return lab.glance_conf(url, ssl=True, ssl_ca_file=lab.folder / f"{ca}.pem", **more)


def tls(lab: Lab) -> None:
    """A private CA works. With another CA or host name the log says why not, and the event waits."""
    make_certificates(lab.folder)
    lab.broker.enable_tls(lab.folder, require_client_certificate=False)
    listener = lab.listen()
    node = lab.start_node(tls_conf(lab, host="localhost"))
    waiting = [create_while_refused(node, "certificate.*not.?valid.?for.?name")]
    reconfigure(node, tls_conf(lab, ca="other-ca"))
    waiting.append(create_while_refused(node, "certificate.*unknown.?issuer", backlog=2))
    reconfigure(node, tls_conf(lab))
    expect_created(listener, [*waiting, node.create()])


def client_certificate(lab: Lab) -> None:
    """A broker that requires a client certificate refuses a node without one, and accepts it with one."""
    make_certificates(lab.folder)
    lab.broker.enable_tls(lab.folder, require_client_certificate=True)
    listener = lab.listen()
    node = lab.start_node(tls_conf(lab))
    # With TLS 1.3 the refusal comes after the handshake, and the client may see only a closed connection.
    waiting = create_while_refused(node, f"127.0.0.1:{lab.broker.tls_port}")
    reconfigure(node, tls_conf(lab, ssl_cert_file=lab.folder / "client.pem", ssl_key_file=lab.folder / "client.key"))
    expect_created(listener, [waiting, node.create()])


def wrong_password(lab: Lab) -> None:
    """The log reports the refused login, nothing shows a password, and the event waits for the right one."""
    listener, wrong = lab.listen(), "wrong-password-77e2"
    node = lab.start_node(lab.glance_conf(lab.broker.url(lab.vhost).replace(PASSWORD, wrong)), {"log.level": "trace"})
    waiting = create_while_refused(node, "refused")
    reports = [node.command("worker", "show", "notifier"), node.command("doctor")]
    shown = "".join(report.stdout + report.stderr for report in reports)
    require("refused" in shown.lower(), f"neither `worker show` nor `doctor` reports the login:\n{shown}")
    reconfigure(node, lab.glance_conf())
    expect_created(listener, [waiting])
    leaks = [line for line in (shown + node.log()).splitlines() if wrong in line or PASSWORD in line]
    require(not leaks, f"a password is shown: {leaks}")


def first_broker_down(lab: Lab) -> None:
    """The node publishes to the second broker of the URL if the first refuses connections."""
    listener = lab.listen()
    url = lab.broker.url(lab.vhost).replace("//", f"//{USER}:{PASSWORD}@127.0.0.1:{free_port()},")
    node = lab.start_node(lab.glance_conf(url))
    expect_created(listener, [node.create() for _ in range(3)])


def drivers(lab: Lab) -> None:
    """Only `messagingv2` has an envelope. oslo.messaging reads both, and each topic gets each event."""
    tap, listeners = lab.tap(), [lab.listen("billing"), lab.listen("audit")]
    tap.attach()
    node, images = lab.new_node(lab.glance_conf(), {}), []
    for driver in ("messaging", "messagingv2"):
        reconfigure(node, lab.glance_conf(driver=driver, topics="billing,audit"))
        images.append(node.create())
        for listener in listeners:
            expect_created(listener, images)
        node.wait_until_published()
        messages = tap.take()
        routes = {(message.routing_key, "oslo.message" in message.body) for message in messages}
        expected = {(key, driver == "messagingv2") for key in ("billing.info", "audit.info")}
        require(routes == expected, f"the driver {driver} published {messages}")


def check_queue(lab: Lab, kind: str, **rabbit: object) -> None:
    """The node declares the queue before any consumer exists. The broker refuses a consumer that disagrees with it."""
    node = lab.start_node(lab.glance_conf(**rabbit))
    image = node.create()
    node.wait_until_published()
    queues = lab.broker.table("list_queues", "-p", lab.vhost, "name", "type", "durable")
    require({"name": "notifications.info", "type": kind, "durable": True} in queues, f"the queues are {queues}")
    expect_created(lab.listen(**rabbit), [image])


def durable_queues(lab: Lab) -> None:
    """The node declares durable queues as oslo.messaging does."""
    check_queue(lab, "classic", amqp_durable_queues=True, rabbit_ha_queues=True)


def quorum_queues(lab: Lab) -> None:
    """The node declares quorum queues as oslo.messaging does."""
    limits = {"delivery_limit": 5, "max_memory_length": 1000, "max_memory_bytes": 1 << 20}
    check_queue(lab, "quorum", rabbit_quorum_queue=True, **{f"rabbit_quorum_{key}": limits[key] for key in limits})


def existing_exchange(lab: Lab) -> None:
    """A node with durable queues uses an exchange that another service has declared as not durable."""
    lab.tap().attach()
    node = lab.start_node(lab.glance_conf(amqp_durable_queues=True))
    image = node.create()
    node.wait_until_published()
    delivered = [message.notification()["payload"]["id"] for message in lab.tap().take("notifications.info")]
    require(delivered == [image], f"the queue has events of {delivered} instead of {image}")


def blocked_publisher(lab: Lab) -> None:
    """Requests complete while the broker's memory alarm blocks the node, and their events arrive afterwards."""
    listener = lab.listen()
    # A request that waited for the broker would time out long before the node gives up.
    node = lab.start_node(lab.glance_conf(), {"notifications.timeout": "5m"})
    images = [node.create()]
    expect_created(listener, images)
    node.wait_until_published()
    lab.broker.control("set_vm_memory_high_watermark", "0")
    try:
        until("the alarm", lambda: {"state": "blocking"} in lab.broker.table("list_connections", "state"))
        images.append(node.create())
        until("the node to be blocked", lambda: {"state": "blocked"} in lab.broker.table("list_connections", "state"))
        images += [node.create() for _ in range(200)]
        until("a backlog of 200 events", lambda: (node.metric("backlog") or 0) >= 200, 10)
    finally:
        lab.broker.control("set_vm_memory_high_watermark", "0.4")
    expect_created(listener, images)
    node.wait_until_published()
