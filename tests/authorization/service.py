"""What Glance and the node have in common: creating the targets, and making one decision."""

import dataclasses
from functools import partial

import targets
from callers import CALLERS, setup
from differential import wire
from rig import waiting

until = partial(waiting.until, interval=0.005)


@dataclasses.dataclass
class Decision:
    status: int
    # The start of an error response.
    message: str = ""
    task_failed: bool = False
    shown: frozenset = frozenset()

    @property
    def accepted(self):
        return 200 <= self.status < 300

    @property
    def allowed(self):
        return self.accepted and not self.task_failed

    def __str__(self):
        return f"{self.status} and a failed task" if self.task_failed else str(self.status)


class Service(wire.Peer):
    """A service with all targets in it. Every case finds the targets as they were created."""

    def __init__(self, service):
        super().__init__(service)
        self.name = service.name
        self.keys = {}

    def use_policy(self, policy):
        raise NotImplementedError

    def undo(self, case, decision):
        raise NotImplementedError

    def final_statuses(self, read_tasks):
        """Returns the statuses of the tasks that `read_tasks` returns, once they have ended."""
        raise NotImplementedError

    def create_targets(self):
        self.keys = {target: target.create(self) for target in targets.ALL}

    def prepare(self, method, path, body=None, headers=None, caller=None, missing_ok=False):
        """Sends a request that is not under test and must succeed, and returns the JSON of the response."""
        request = wire.Request("setup", method, path, headers or {}, body)
        answer = self.send(request, caller or setup())
        if not (200 <= answer.status < 300 or missing_ok and answer.status == 404):
            raise RuntimeError(f"{self.name}: {answer.status} to {self.fill(request.line())}: {answer.body[:300]}")
        return answer.json()

    def tasks_succeed(self, image):
        return self.final_statuses(lambda: self.prepare("GET", f"/v2/images/{image}/tasks")["tasks"]) == {"success"}

    def task_succeeds(self, task):
        return self.final_statuses(lambda: [self.prepare("GET", f"/v2/tasks/{task}")]) == {"success"}

    def decide(self, case, url):
        operation, caller, key = case.operation, CALLERS[case.caller], self.keys.get(case.target, "")
        self.symbols = {"@id@": key, "@project@": caller.get("X-Project-Id", "nobody"), "@url@": url}
        for method, path in operation.before:
            self.prepare(method, path)
        request = wire.Request(case.caller, operation.method, operation.path, operation.headers, operation.body)
        answer = self.send(request, caller | {"Accept": "application/json"})
        decision = Decision(answer.status)
        if not decision.accepted:
            message = (answer.json() or {}).get("message") or answer.body.decode(errors="replace")
            decision.message = " ".join(message.replace("<br />", " ").split())[:160]
        elif operation.starts_task:
            decision.task_failed = not (self.tasks_succeed(key) if key else self.task_succeeds(answer.json()["id"]))
        elif operation.shows:
            decision.shown = frozenset(operation.shows(answer.json()))
        self.undo(case, decision)
        return decision
