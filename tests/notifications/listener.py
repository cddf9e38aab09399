"""Two readers of notifications: oslo.messaging's own listener, and a tap that shows the AMQP messages."""

import dataclasses
import json
import threading
from typing import Any

import amqp
import oslo_messaging
from broker import PASSWORD, USER, Broker
from oslo_config import cfg

EXCHANGE = "glance"

# The number of unacknowledged messages that kolla-ansible allows Ceilometer.
PREFETCH = 50


@dataclasses.dataclass
class Event:
    """One notification, as oslo.messaging passes it to a consumer."""

    priority: str
    context: dict
    publisher_id: str
    event_type: str
    payload: Any
    message_id: str
    timestamp: str

    @property
    def name(self) -> str:
        return self.event_type if self.priority == "INFO" else f"{self.event_type}({self.priority})"


class Listener:
    """Collects the events of a topic in `events`. `options` are those of `[oslo_messaging_rabbit]`."""

    def __init__(self, broker: Broker, vhost: str, topic: str = "notifications", **options: object) -> None:
        self.events: list[Event] = []
        conf = cfg.ConfigOpts()
        conf([], default_config_files=[], default_config_dirs=[])
        self.transport = oslo_messaging.get_notification_transport(conf, url=broker.url(vhost))
        for name, value in {"rabbit_qos_prefetch_count": PREFETCH, **options}.items():
            conf.set_override(name, value, group="oslo_messaging_rabbit")
        target = oslo_messaging.Target(exchange=EXCHANGE, topic=topic)
        self.server = oslo_messaging.get_notification_listener(self.transport, [target], [self], executor="threading")
        # One thread keeps the order of the queue.
        self.server.start(override_pool_size=1)

    def info(self, context: dict, publisher_id: str, event_type: str, payload: Any, metadata: dict) -> None:
        self.events.append(Event("INFO", context, publisher_id, event_type, payload, **metadata))

    def warn(self, context: dict, publisher_id: str, event_type: str, payload: Any, metadata: dict) -> None:
        self.events.append(Event("WARN", context, publisher_id, event_type, payload, **metadata))

    def error(self, context: dict, publisher_id: str, event_type: str, payload: Any, metadata: dict) -> None:
        self.events.append(Event("ERROR", context, publisher_id, event_type, payload, **metadata))

    def close(self) -> None:
        def stop() -> None:
            self.server.stop()
            self.server.wait()
            self.transport.cleanup()

        # oslo.messaging retries forever if the broker is gone.
        stopping = threading.Thread(target=stop, daemon=True)
        stopping.start()
        stopping.join(10)


@dataclasses.dataclass
class Message:
    """One AMQP message."""

    exchange: str
    routing_key: str
    properties: dict
    body: dict

    def notification(self) -> dict:
        """Returns the body without the envelope of the driver `messagingv2`."""
        return json.loads(self.body["oslo.message"]) if "oslo.message" in self.body else self.body


class Tap:
    """An AMQP connection. `attach` gives it a copy of every message of the exchange, in the order of publication."""

    def __init__(self, broker: Broker, vhost: str) -> None:
        self.connection = amqp.Connection(f"127.0.0.1:{broker.port}", USER, PASSWORD, virtual_host=vhost)
        self.connection.connect()
        self.channel = self.connection.channel()

    def attach(self) -> None:
        self.channel.exchange_declare(EXCHANGE, "topic", auto_delete=False)
        self.channel.queue_declare("tap", exclusive=True)
        self.channel.queue_bind("tap", EXCHANGE, "#")

    def take(self, queue: str = "tap") -> list[Message]:
        """Removes and returns the messages that wait in the queue."""
        messages = []
        while got := self.channel.basic_get(queue, no_ack=True):
            route = got.delivery_info
            messages.append(Message(route["exchange"], route["routing_key"], got.properties, json.loads(got.body)))
        return messages

    def close(self) -> None:
        self.connection.collect()
