"""Renders the Helm chart and runs its pods with runc, in place of the kubelet: volumes, variables, names and probes."""

import base64
import json
import os
import re
import shlex
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import yaml
from common import Packages, run
from container import USER, Container
from machine import expect, until

CHART = "glimpse-*.tgz"
CONFIG = "/etc/glimpse/config/glimpse.toml"
SMALL_CACHE = '[cache]\nsize = "64MiB"\nmemory = "16MiB"\n'
OPERATORS_SECRET = {"data": {"keystone-password": base64.b64encode(b"password")}}

Manifests = dict[tuple[str, str], Any]


def render(packages: Packages, values: dict[str, Any]) -> Manifests:
    file = packages.directory / "values.json"
    file.write_text(json.dumps(values))
    run(packages.helm, "lint", "--strict", packages.find(CHART), "--values", file)
    documents = yaml.safe_load_all(run(packages.helm, "template", "glimpse", packages.find(CHART), "--values", file))
    manifests = {(document["kind"], document["metadata"]["name"]): document for document in documents}
    return manifests | {("Secret", "glimpse-secrets"): OPERATORS_SECRET}


class Kubelet(ExitStack):
    def __init__(self, packages: Packages, name: str, manifests: Manifests) -> None:
        super().__init__()
        self.packages, self.manifests, self.directory = packages, manifests, packages.directory / name
        self.directory.mkdir()
        self.addresses: dict[str, str] = {}

    def template(self, pod: str) -> Any:
        workload = self.manifests.get(("DaemonSet", pod)) or self.manifests.get(("Job", pod))
        return (workload or self.manifests["StatefulSet", "glimpse"])["spec"]["template"]["spec"]

    def volume(self, pod: str, name: str) -> Path:
        """Returns the volume's directory, with the ownership that `fsGroup` gives it."""
        source = next((volume for volume in self.template(pod)["volumes"] if volume["name"] == name), {})
        files: dict[str, bytes] = {}
        if "configMap" in source:
            data = self.manifests["ConfigMap", source["configMap"]["name"]]["data"]
            files = {key: text.encode() for key, text in data.items()}
        elif "secret" in source:
            data = self.manifests["Secret", source["secret"]["secretName"]]["data"]
            files = {key: base64.b64decode(text) for key, text in data.items()}
        directory = self.directory / pod / name
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, self.template(pod)["securityContext"]["fsGroup"])
        directory.chmod(0o2775)
        for key, content in files.items():
            (directory / key).write_bytes(content)
            (directory / key).chmod(source.get("secret", {}).get("defaultMode", 0o644))
        return directory

    def start(self, pod: str, command: list[str] | None = None) -> Container:
        """Starts a pod, at a new address each time."""
        template = self.template(pod)
        (spec,) = template["containers"]
        expect(template["securityContext"]["runAsUser"] == USER, "the pod runs as the image's user")
        expect(template["enableServiceLinks"] is False, "Kubernetes adds no GLIMPSE_ variables")
        environment: dict[str, str] = {}
        for variable in spec["env"]:
            value = variable.get("value", pod)
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], value)
        mounts = {mount["mountPath"]: self.volume(pod, mount["name"]) for mount in spec["volumeMounts"]}
        hosts = self.directory / "hosts"
        container = self.enter_context(Container(self.packages, mounts | {"/etc/hosts": hosts}, is_confined=True))
        self.addresses[f"{pod}.glimpse-peers.default.svc"] = container.address
        if pod == "glimpse-0":
            self.addresses["glimpse"] = container.address
        hosts.write_text("".join(f"{address} {name}\n" for name, address in self.addresses.items()))
        container.start(environment, command or spec["command"])
        return container

    def wait_until_ready(self, pod: str, container: Container) -> Container:
        (spec,) = self.template(pod)["containers"]
        ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
        for probe in (spec[name]["httpGet"] for name in ("startupProbe", "livenessProbe", "readinessProbe")):
            container.wait_for_probe(ports[probe["port"]], probe["path"])
        return container

    def start_until_ready(self, pod: str) -> Container:
        return self.wait_until_ready(pod, self.start(pod))


def the_charts_default_configurations_are_valid(packages: Packages) -> None:
    with Kubelet(packages, "defaults", render(packages, {"edges": {"enabled": True}})) as kubelet:
        check = ["glimpse", "check", "--config", CONFIG]
        # A node without a registry starts only with the founders, which its start script sets in the same way.
        with_founders = ["sh", "-c", 'GLIMPSE_CLUSTER__BOOTSTRAP=$(echo "$FOUNDERS" | tr " " ,) exec "$@"', "sh"]
        for pod, command in (("glimpse-0", with_founders + check), ("glimpse-edge", check)):
            expect(kubelet.start(pod, command).wait() == 0, f"{pod} is valid")
    edges = {"enabled": True, "hostPath": "/srv/cache", "secret": "own"}
    only_edges = render(packages, {"nodes": {"enabled": False}, "edges": edges})
    expect(("StatefulSet", "glimpse") not in only_edges, "the nodes can be left out")
    own = render(packages, {"nodes": {"clusterTlsSecret": "own"}})
    expect(("Secret", "glimpse-ca") not in own, "no CA is generated beside the operator's")
    refusal = run(packages.helm, "template", packages.find(CHART), "--set", "nodes.replicas=2", code=1)
    expect("nodes.founders" in refusal, "fewer pods than founders are refused")


def replacing_or_adding_a_node_restarts_no_other(packages: Packages) -> None:
    def pod_template(nodes: dict[str, Any]) -> Any:
        return render(packages, {"nodes": nodes})["StatefulSet", "glimpse"]["spec"]["template"]

    usual = pod_template({})
    expect(pod_template({"replace": ["glimpse-0"]}) == usual, "nodes.replace leaves the pod template unchanged")
    expect(pod_template({"replicas": 5}) == usual, "nodes.replicas leaves the pod template unchanged")
    expect(pod_template({"config": SMALL_CACHE}) != usual, "a new configuration restarts the pods")


def a_new_edge_starts_first_unless_it_shares_a_directory(packages: Packages) -> None:
    def daemon_set(host_path: str) -> Any:
        return render(packages, {"edges": {"enabled": True, "hostPath": host_path}})["DaemonSet", "glimpse-edge"]

    update = daemon_set("")["spec"]["updateStrategy"]["rollingUpdate"]
    expect(update == {"maxSurge": 1, "maxUnavailable": 0}, "a host keeps an edge during an update")
    expect("updateStrategy" not in daemon_set("/srv/cache")["spec"], "two edges never share a directory")


def the_stop_hook_does_not_shorten_the_grace_period(packages: Packages) -> None:
    key = "terminationGracePeriodSeconds"
    cases: list[tuple[dict[str, Any], int]] = [({}, 110), ({key: 60}, 70), ({key: None}, 40)]
    for values, seconds in cases:
        manifests = render(packages, {"edges": {"enabled": True}, **values})
        for workload in (("StatefulSet", "glimpse"), ("DaemonSet", "glimpse-edge")):
            expect(manifests[workload]["spec"]["template"]["spec"][key] == seconds, f"{values} gives {seconds} s")


def expect_members(node: Container, count: int) -> None:
    def are_up() -> bool:
        members = json.loads(node.run(f"glimpse cluster status --config {CONFIG} -o json"))["nodes"]
        return sorted(member["name"] for member in members) == [f"glimpse-{number}" for number in range(count)]

    until(f"the cluster has {count} members", are_up)


def the_charts_pods_form_a_cluster_that_grows_and_replaces_a_volume(packages: Packages) -> None:
    values: dict[str, Any] = {
        "nodes": {"replicas": 4, "config": f'[auth]\nmode = "none"\nallow_insecure = true\n{SMALL_CACHE}'},
        "edges": {"enabled": True},
    }
    manifests = render(packages, values)
    expect(manifests["StatefulSet", "glimpse"]["spec"]["podManagementPolicy"] == "Parallel", "the pods start at once")
    expect(manifests["Service", "glimpse-peers"]["spec"]["publishNotReadyAddresses"], "unready pods have names")
    download = "glimpse image download first - --endpoint http://127.0.0.1:9292"
    with Kubelet(packages, "cluster", manifests) as kubelet:
        nodes = [kubelet.start(f"glimpse-{number}") for number in range(3)]
        for number, node in enumerate(nodes):
            kubelet.wait_until_ready(f"glimpse-{number}", node)
        expect_members(nodes[0], 3)
        upload = "glimpse image upload - --disk-format raw --endpoint http://127.0.0.1:9292"
        nodes[0].run(f"echo data | {upload} --name first")
        expect(kubelet.start_until_ready("glimpse-edge").run(download) == "data", "the edge serves the image")

        (spec,) = kubelet.template("glimpse-1")["containers"]
        nodes[1].run(shlex.join(spec["lifecycle"]["preStop"]["exec"]["command"]))
        expect(nodes[1].run(download) == "data", "a terminating pod serves until its preStop hook has ended")
        expect(nodes[1].stop() == 0, "SIGTERM stops the node")
        expect(kubelet.start_until_ready("glimpse-1").run(download) == "data", "a pod returns at another address")

        joined = kubelet.start_until_ready("glimpse-3")
        expect_members(nodes[0], 4)
        joined.stop()
        expect(kubelet.start_until_ready("glimpse-3").run(download) == "data", "a pod that has joined restarts")

        nodes[2].stop()
        shutil.rmtree(kubelet.directory / "glimpse-2/data")
        values["nodes"]["replace"] = ["glimpse-2"]
        manifests["ConfigMap", "glimpse"] = render(packages, values)["ConfigMap", "glimpse"]
        replaced = kubelet.start_until_ready("glimpse-2")
        expect_members(replaced, 4)
        replaced.stop()
        values["nodes"]["replace"] = []
        manifests["ConfigMap", "glimpse"] = render(packages, values)["ConfigMap", "glimpse"]
        expect(kubelet.start_until_ready("glimpse-2").run(download) == "data", "a replaced pod restarts")
