"""The Glimpse node under test."""

import json
import subprocess
from pathlib import Path

from differential import servers
from service import Service, until
from targets import NAMESPACES, NEW

CONFIGURATION = """
[[stores]]
name = "web"
type = "http"
[log]
level = "warn"
"""


class Node(Service):
    def __init__(self, folder, binary):
        super().__init__(servers.node(folder, binary, CONFIGURATION))
        self.binary = binary
        self.config_file = Path(folder, "glimpse.toml")
        self.policy_file = Path(folder, "policy.yaml")
        self.config = self.config_file.read_text()

    def use_policy(self, policy):
        self.policy_file.write_text(json.dumps(policy.rules, indent=1))
        keys = f'policy_file = "{self.policy_file}"\nenforce_new_defaults = {json.dumps(policy.enforce_new_defaults)}\n'
        self.config_file.write_text(self.config.replace("[auth]\n", f"[auth]\n{keys}"))
        reload = subprocess.run([self.binary, "reload", "--config", self.config_file], capture_output=True, text=True)
        if reload.returncode:
            raise RuntimeError(f"the node does not load the policy {policy}: {reload.stdout}{reload.stderr}")

    def final_statuses(self, read_tasks):
        def ended():
            statuses = {task["status"] for task in read_tasks()}
            return statuses <= {"success", "failure"} and statuses

        return until("a task of the node", ended)

    def undo(self, case, decision):
        """Removes what an accepted request created, and replaces the target that it changed."""
        operation, target = case.operation, case.target
        if not decision.accepted or operation.method == "GET" or operation.group == "cache":
            return
        if target:
            target.remove(self, self.keys[target])
            self.keys[target] = target.create(self)
        elif operation.group == "metadefs":
            self.prepare("DELETE", f"{NAMESPACES}/{NEW}")
        else:
            for image in self.prepare("GET", f"/v2/images?visibility=all&name={NEW}")["images"]:
                self.prepare("DELETE", f"/v2/images/{image['id']}")
