"""Renders upgrades of the Helm chart against a mock of the Kubernetes API, which serves the installed objects."""

import shutil
from typing import Any

from chart import CHART, CONFIG, SMALL_CACHE, Kubelet, Manifests, expect_members, render
from common import Packages, run
from machine import expect, until
from rig.web import Response, mock

GROUPS = {
    "/api/v1": ["ConfigMap", "Secret", "Service"],
    "/apis/apps/v1": ["StatefulSet"],
    "/apis/policy/v1": ["PodDisruptionBudget"],
}


def render_upgrade(packages: Packages, installed: Manifests, settings: str, code: int) -> str:
    documents: dict[str, Any] = {"/version": {"major": "1", "minor": "30", "gitVersion": "v1.30.0"}}
    documents["/api"] = {"kind": "APIVersions", "versions": ["v1"]}
    groups = [
        {"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]} for name in ("apps", "policy")
    ]
    documents["/apis"] = {"kind": "APIGroupList", "groups": groups}
    for group, kinds in GROUPS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        documents[group] = {"kind": "APIResourceList", "groupVersion": group.split("/", 2)[2], "resources": resources}
        for (kind, name), document in installed.items():
            documents[f"{group}/namespaces/default/{kind.lower()}s/{name}"] = document

    def respond(request: Any) -> Response:
        document = documents.get(request.path.partition("?")[0])
        return 200 if document else 404, {}, document or {}

    with mock(respond) as server:
        options = [
            "--dry-run=server",
            "--is-upgrade",
            "--disable-openapi-validation",
            "--kubeconfig=/dev/null",
            f"--kube-apiserver={server.url}",
        ]
        return run(packages.helm, "template", "glimpse", packages.find(CHART), *options, "--set", settings, code=code)


def an_upgrade_refuses_other_founders(packages: Packages) -> None:
    installed = render(packages, {"nodes": {"founders": 1}})
    render_upgrade(packages, installed, "nodes.founders=1,nodes.replicas=5", 0)
    for key in (("StatefulSet", "glimpse"), ("ConfigMap", "glimpse")):
        refusal = render_upgrade(packages, {key: installed[key]}, "nodes.founders=3", 1)
        expect("set it to 1" in refusal, f"the {key[0]} alone shows the installed number")


def an_upgrade_first_checks_the_new_configurations(packages: Packages) -> None:
    invalid = {"config": "[cache]\nunknown = 1\n", "enabled": True}
    cases: list[tuple[Any, int]] = [({"edges": {"enabled": True}}, 0), ({"nodes": invalid, "edges": invalid}, 2)]
    for values, code in cases:
        with Kubelet(packages, f"check-{code}", render(packages, values)) as kubelet:
            for job in ("glimpse-check-nodes", "glimpse-check-edges"):
                hook = kubelet.manifests["Job", job]["metadata"]["annotations"]["helm.sh/hook"]
                expect(hook == "pre-upgrade", f"{job} runs before Helm changes anything")
                container = kubelet.start(job)
                expect(container.wait() == code, f"{job} ends with exit code {code}")
                expect(("cache.unknown" in container.log.read_text()) == (code != 0), "its log names the invalid key")


def an_upgrade_prints_the_steps_to_larger_volumes(packages: Packages) -> None:
    installed = render(packages, {"nodes": {"storage": {"size": "1Ti"}}})
    render_upgrade(packages, installed, "nodes.storage.size=1024Gi", 0)
    steps = render_upgrade(packages, installed, "nodes.storage.size=1.5Ti", 1)
    expect(steps.count("patch pvc data-glimpse-") == 3 and "--cascade=orphan" in steps, "each claim has a command")

    del installed["StatefulSet", "glimpse"]
    expect("storage: 1.5Ti" in render_upgrade(packages, installed, "nodes.storage.size=1.5Ti", 0), "the size changes")


def an_upgrade_restarts_no_node_while_one_is_down(packages: Packages) -> None:
    installed = render(packages, {})
    stateful_set = installed["StatefulSet", "glimpse"]
    restarting = ("image.tag=next", "nodes.resources.requests.cpu=2", "nodes.config=# changed")

    stateful_set["status"] = {"readyReplicas": 2}
    for settings in restarting:
        expect("Only 2 of 3 nodes" in render_upgrade(packages, installed, settings, 1), f"{settings} is refused")
    for settings in ("nodes.replace={glimpse-1}", "nodes.replicas=5", "image.tag=next,nodes.restartWhileDown=true"):
        render_upgrade(packages, installed, settings, 0)

    # A healthy cluster can spare a node, and one without a quorum may need the change.
    for status in ({"readyReplicas": 3}, {"readyReplicas": 1}, {}):
        stateful_set["status"] = status
        render_upgrade(packages, installed, restarting[0], 0)


def a_single_founder_can_be_replaced(packages: Packages) -> None:
    nodes = {"founders": 1, "config": f'[auth]\nmode = "none"\nallow_insecure = true\n{SMALL_CACHE}'}
    manifests = render(packages, {"nodes": nodes})
    with Kubelet(packages, "founder", manifests) as kubelet:
        founder, second, _ = (kubelet.start_until_ready(f"glimpse-{number}") for number in range(3))
        until("all vote", lambda: second.run(f"glimpse cluster status --config {CONFIG}").count(" voter ") == 2)

        founder.stop()
        shutil.rmtree(kubelet.directory / "glimpse-0/data")
        expect(kubelet.start("glimpse-0").wait() == 1, "the empty founder creates no second cluster")
        replacing = render(packages, {"nodes": {**nodes, "replace": ["glimpse-0"]}})
        manifests["ConfigMap", "glimpse"] = replacing["ConfigMap", "glimpse"]
        expect_members(kubelet.start_until_ready("glimpse-0"), 3)
