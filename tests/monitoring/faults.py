"""Prometheus scrapes three nodes and an edge. Each fault raises its alert, which ends when the fault is repaired."""

import os
import sys
from pathlib import Path

import prometheus
from lab import Lab, fill, until, upload
from prometheus import expect_alert, expect_no_alert
from rig.web import request

NODES = {f"node-{number}": f"127.0.0.{number}" for number in (1, 2, 3)}
EDGE = "127.0.0.4"
PORTS = {"s3": 9000, "webhook": 9001}
NOTIFICATIONS = f"""
    [notifications]
    uri_filter = {{allowed_hosts = ["127.0.0.1"], allowed_ports = []}}
    webhooks = [{{name = "billing", url = "http://127.0.0.1:{PORTS["webhook"]}/", secret = "whsec_{"A" * 32}"}}]
"""


def start_mock(lab: Lab, name: str) -> None:
    lab.spawn(name, sys.executable, Path(__file__).with_name("mock_server.py"), str(PORTS[name]))
    until(f"the {name} server responds", lambda: request(f"http://127.0.0.1:{PORTS[name]}/"))


def start_cluster(lab: Lab) -> None:
    members = [f"{name}@{host}:9393" for name, host in NODES.items()]
    for name, host in NODES.items():
        keys = f"""
            cluster = {{listen = "{host}:9393", bootstrap = {members}}}
            registry = {{segment_size = "4MiB", checkpoint_size = "1MiB"}}
            [[stores]]
            name = "local"
            type = "file"
            default = true
            [[stores]]
            name = "s3"
            type = "s3"
            probe_interval = "1s"
            s3 = {{endpoint = "http://127.0.0.1:{PORTS["s3"]}", bucket = "images", access_key = "a", secret_key = "b"}}
        """
        lab.configure(name, host, keys + NOTIFICATIONS)
        lab.serve(name)
    for host in NODES.values():
        lab.wait_until_ready(host)
    lab.configure("edge", EDGE, f'edge.upstream = "http://{NODES["node-1"]}:9292"')
    lab.serve("edge")
    lab.wait_until_ready(EDGE)


def transfer_images() -> None:
    """Uploads an image to each node, so that each has a copy, and downloads it from all nodes and the edge."""
    for host in NODES.values():
        data = os.urandom(2 << 20)
        path = upload(f"http://{host}:9292", data)
        for source in [*NODES.values(), EDGE] * 2:
            assert request(f"http://{source}:9292{path}") == data


def fail_store(lab: Lab) -> None:
    lab.kill("s3")
    expect_alert("GlimpseStoreDown", 'store="s3"')
    start_mock(lab, "s3")


def fill_disk(lab: Lab) -> None:
    filler = lab.directory / "node-2/filler"

    # The cache gives its space back, so the disk must be filled more than once.
    def stays_full() -> bool:
        fill(filler)
        return bool(prometheus.query('ALERTS{alertname="GlimpseNodeNotReady", alertstate="firing"}'))

    until("the registry has no room", stays_full)
    for alert in ("GlimpseDiskFull", "GlimpseDiskSpaceLow", "GlimpseNodeNotReady"):
        expect_alert(alert, 'instance="127.0.0.2:9295"')
    assert len(prometheus.query('ALERTS{alertname="GlimpseDiskFull"}')) == 1
    filler.unlink()


def kill_nodes(lab: Lab) -> None:
    lab.kill("node-3")
    expect_alert("GlimpseNodeDown", 'instance="127.0.0.3:9295"')
    expect_alert("GlimpsePeerUnreachable", 'peer="node-3"')
    expect_alert("GlimpseQuorumAtRisk")
    expect_alert("GlimpseTooFewCopies")
    assert not prometheus.query('ALERTS{alertname="GlimpseQuorumLost"}')
    lab.kill("node-1")
    expect_alert("GlimpseQuorumLost", 'instance="127.0.0.2:9295"')
    expect_alert("GlimpseEdgeOffline")
    lab.serve("node-1")
    lab.serve("node-3")


def run(lab: Lab) -> None:
    for name in PORTS:
        start_mock(lab, name)
    start_cluster(lab)
    prometheus.start(lab)
    # A rate needs samples from before and after the requests of its series.
    transfer_images()
    expect_no_alert()
    transfer_images()
    prometheus.check_dashboards()
    prometheus.check_rule_metrics()
    expect_no_alert()
    fired = prometheus.query('count_over_time(ALERTS{alertstate="firing"}[1h])')
    assert not fired, f"alerts fired in a healthy cluster: {fired}"
    for fault in (fail_store, fill_disk, kill_nodes):
        fault(lab)
        expect_no_alert()
