"""What a scenario works with: the broker, a virtual host and a directory of its own, and what it has started."""

import argparse
import contextlib
import shutil
from pathlib import Path

from broker import Broker
from listener import Listener, Tap
from nodes import Node

GLANCE_CONF = """
[DEFAULT]
enabled_backends = store:file
[glance_store]
default_backend = store
[store]
filesystem_store_datadir = {folder}/store
[oslo_messaging_notifications]
driver = {driver}
topics = {topics}
transport_url = {url}
[oslo_messaging_rabbit]
"""


class Lab(contextlib.ExitStack):
    """Stops the scenario's nodes and listeners on exit. The broker starts on first use and outlives the scenario."""

    def __init__(self, name: str, options: argparse.Namespace, broker: Broker) -> None:
        super().__init__()
        self.vhost, self.options, self.broker = name, options, broker
        self.folder: Path = options.work / name
        self.nodes: list[Node] = []
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)

    def use_rabbitmq_4(self, config: str) -> None:
        """Gives the scenario a RabbitMQ 4 of its own, with additional lines of rabbitmq.conf."""
        broker = Broker(self.folder / "broker", [self.vhost], self.options.rabbitmq_4, config)
        self.broker = self.enter_context(contextlib.closing(broker))

    def glance_conf(
        self, url: str = "", driver: str = "messagingv2", topics: str = "notifications", **rabbit: object
    ) -> Path:
        """Writes a glance-api.conf. `rabbit` are the options of `[oslo_messaging_rabbit]`."""
        url = url or self.broker.url(self.vhost)
        text = GLANCE_CONF.format(folder=self.folder, driver=driver, topics=topics, url=url)
        path = self.folder / "glance-api.conf"
        path.write_text(text + "".join(f"{name} = {value}\n" for name, value in rabbit.items()))
        return path

    def new_node(self, glance_conf: Path, settings: dict[str, str]) -> Node:
        self.broker.start()
        node = Node(self.options.node, self.folder / f"node-{len(self.nodes) + 1}", glance_conf, settings)
        self.nodes.append(node)
        self.callback(node.kill)
        return node

    def start_node(self, glance_conf: Path, settings: dict[str, str] | None = None) -> Node:
        node = self.new_node(glance_conf, settings or {})
        node.spawn()
        node.wait_until_ready()
        return node

    def listen(self, topic: str = "notifications", **rabbit: object) -> Listener:
        self.broker.start()
        return self.enter_context(contextlib.closing(Listener(self.broker, self.vhost, topic, **rabbit)))

    def tap(self) -> Tap:
        self.broker.start()
        return self.enter_context(contextlib.closing(Tap(self.broker, self.vhost)))
