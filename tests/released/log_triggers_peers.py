"""Provides activities that make cluster members and edges log, in the form of `log_triggers.py`."""

import json
import shutil
import socket

import dataset
from log_triggers import send_garbage, start_offline_edge
from nodes import Node
from ports import UPSTREAM_PORT
from surface_cluster import member
from surface_edge import EDGE_UP, nova_settings, site_edge


def start_first_member(sandbox, **settings):
    node = member(sandbox, 1, **settings)
    node.run("cluster", "init", "--config", node.config)
    return node.start()


def join_with_token(sandbox, **settings):
    node = start_first_member(sandbox, **settings)
    token = node.run_json("cluster", "token")["tokens"][0]
    member(sandbox, 2).run("cluster", "join", "--token", token, "--config", node.config)
    return node


def send_invalid_peer_request(sandbox, **settings):
    node = start_first_member(sandbox, **settings)
    host, _, port = node.env["GLIMPSE_CLUSTER__LISTEN"].partition(":")
    send_garbage(socket.AF_INET, (host, int(port)))
    return node


def renew_certificate(sandbox, **settings):
    node = start_first_member(sandbox, CLUSTER__CERTIFICATE_LIFETIME="2s", **settings)
    metric = "cluster_certificate_expiry_seconds"
    first_expiry = node.metric(metric)
    return node.wait_for("the certificate is renewed", lambda: node.metric(metric) != first_expiry)


def ask_offline_edge(sandbox, **settings):
    edge = start_offline_edge(sandbox, **settings).wait_ready()
    edge.request("GET", "/v2/images")
    return edge


def break_event_stream(sandbox, **settings):
    node = Node(sandbox, "node", port=UPSTREAM_PORT).start()
    dataset.add_image(node, "shared")
    edge = Node(sandbox, "edge", "edge.toml", **settings).start()
    edge.call("GET", dataset.IMAGE["shared"] + "/file", user="alice")
    node.wait_for("the edge subscribes to events", lambda: node.metric("http_event_streams")).kill()
    return edge


def start_site_edge(sandbox, **settings):
    Node(sandbox, "node", port=UPSTREAM_PORT, AUTH__MODE="none").start()
    edge, values = site_edge(sandbox, **settings)
    edge.run(*(word.format(**values) for word in EDGE_UP.split()))
    return edge.spawn()


def block_edge_state(sandbox, **settings):
    start_offline_edge(sandbox).wait_ready().stop()
    state = sandbox.root / "edge/data/edge"
    shutil.rmtree(state)
    state.touch()
    (sandbox.root / "edge.log").unlink()
    return Node(sandbox, "edge", "edge.toml", **settings).spawn()


def log_in_for_nova(sandbox, **settings):
    """Gives the edge a login whose Keystone is unreachable."""
    auth = {"auth_url": sandbox.unreachable_url() + "/v3", "user_id": "u", "password": "p", "project_id": "p"}
    clouds = sandbox.root / "clouds.yaml"
    clouds.write_text(json.dumps({"clouds": {"host": {"auth": auth}}}))
    login = {"EDGE__NOVA__CREDENTIALS": str(clouds), "EDGE__NOVA__CLOUD": "host"}
    return start_offline_edge(sandbox, **nova_settings(sandbox), **login, **settings)
