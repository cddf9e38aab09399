"""Runs Prometheus with the files of ops/prometheus, and checks those files and the dashboards of ops/grafana."""

import json
import re
import subprocess
import urllib.parse
from functools import partial
from typing import Any

from lab import ROOT, Lab, until
from rig.waiting import Failure
from rig.web import request

FILES = ROOT / "ops/prometheus"
ADDRESS = "127.0.0.1:9090"


def check_files(_lab: Lab) -> None:
    """The rules pass their tests, and every alert has a test and a runbook section."""
    subprocess.run(["promtool", "check", "config", "prometheus.yml"], cwd=FILES, check=True)
    subprocess.run(["promtool", "test", "rules", "alerts_test.yml"], cwd=FILES, check=True)
    rules = (FILES / "alerts.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)", rules)
    assert alerts
    tested = re.findall(r'alertname="(\w+)"', (FILES / "alerts_test.yml").read_text())
    assert set(tested) == set(alerts), f"alerts and tests differ: {set(tested) ^ set(alerts)}"
    assert re.findall(r"runbook: docs/runbooks.md#(\w+)", rules) == [alert.lower() for alert in alerts]
    sections = re.findall(r"^### (\w+)$", (ROOT / "docs/runbooks.md").read_text(), re.MULTILINE)
    assert set(sections) == set(alerts), f"alerts and runbook sections differ: {set(sections) ^ set(alerts)}"


def start(lab: Lab, network: str = "127.0.0.", seconds: int = 1) -> None:
    """Starts Prometheus. Only the targets' network, the intervals and the alerts' delays differ from the files."""
    rules = re.sub(r"for: \w+", "for: 3s", (FILES / "alerts.yml").read_text())
    lab.write("alerts.yml", re.sub(r"(node_faults\S*)\[1m]", r"\1[8s]", rules))
    config = (FILES / "prometheus.yml").read_text().replace("10.0.0.", network)
    lab.write("prometheus.yml", re.sub(r"_interval: \w+", f"_interval: {seconds}s", config))
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={ADDRESS}"]
    lab.spawn("prometheus", "prometheus", *options)


def query(expression: str) -> list[dict[str, Any]]:
    """Returns the samples of an instant query, without those that are not a number."""
    response = json.loads(request(f"http://{ADDRESS}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"))
    return [sample for sample in response["data"]["result"] if sample["value"][1] != "NaN"]


def expect_alert(name: str, labels: str = "") -> None:
    until(f"{name} fires", lambda: query(f'ALERTS{{alertname="{name}", alertstate="firing", {labels}}}'))
    print(f"{name} fires", flush=True)


def expect_no_alert() -> None:
    """Waits until all targets have been up, and no alert pending or firing, for longer than the `for` duration."""
    try:
        healthy = "count(min_over_time(up[5s]) == 1 and count_over_time(up[5s]) >= 4) == 4"
        until("no alert is active", lambda: query(f"{healthy} unless on () count_over_time(ALERTS[5s])"))
    except Failure:
        print(query("ALERTS or up"))
        raise


def check_rule_metrics() -> None:
    """Every metric in a rule exists. A rule test cannot tell, because it makes up its own series."""
    groups = json.loads(request(f"http://{ADDRESS}/api/v1/rules"))["data"]["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        assert rule["health"] == "ok", rule
        for metric in re.findall(r"\b[a-z]+(?:_[a-z]+)+\b(?!\()", rule["query"]):
            assert query(metric), f"{rule['name']} uses {metric}, which no target reports"


def check_dashboards() -> None:
    """Every query of every dashboard returns data, for each job that the dashboard offers."""
    paths = sorted((ROOT / "ops/grafana").glob("*.json"))
    assert paths
    for path in paths:
        dashboard = json.loads(path.read_text())
        variables = {variable["name"]: variable for variable in dashboard["templating"]["list"]}
        assert variables["datasource"]["type"] == "datasource"
        expressions = re.findall(r"label_values\((.*), instance\)", variables["instance"]["query"])
        for panel in dashboard["panels"]:
            assert panel["datasource"] == {"uid": "${datasource}"} and panel["fieldConfig"]["defaults"]["unit"], panel
            expressions += [target["expr"] for target in panel["targets"]]
        for job in variables["job"]["query"].split(","):
            for expression in expressions:
                expression = expression.replace("$job", job).replace("$__rate_interval", "5m")
                expression = expression.replace("$instance", variables["instance"]["allValue"])
                until(f"this query of {path.name} returns data: {expression}", partial(query, expression))
        print(f"{path.name}: {len(expressions)} queries return data", flush=True)
