"""Sends cases to one Glance and one node. Each process of the test has its own pair."""

import contextlib
import dataclasses
import itertools
import os

from reference import Reference
from rig.web import mock
from service import Decision
from targets import DATA

from node import Node


@dataclasses.dataclass
class Result:
    policy: str
    operation: str
    caller: str
    target: str
    glance: Decision
    glimpse: Decision

    def __str__(self):
        return f"{self.policy} {self.operation} {self.caller} {self.target}".strip()


def compare(plan, folder, binary, venv):
    """Returns both decisions for each case. `plan` is a list of policies, each with its cases."""
    with contextlib.ExitStack() as stack:
        # Imports and locations find image data at every path.
        source = stack.enter_context(mock(lambda _: (200, {}, DATA)))
        # The node refuses a location that another image has, so each case gets a URL of its own.
        urls = (f"{source.url}/{number}" for number in itertools.count())
        node = Node(os.path.join(folder, "node"), binary)
        stack.callback(node.service.stop)
        services = (Reference(os.path.join(folder, "reference"), venv), node)
        for service in services:
            service.create_targets()
        results = []
        for policy, cases in plan:
            for service in services:
                service.use_policy(policy)
            for case in cases:
                url = next(urls)
                decisions = [service.decide(case, url) for service in services]
                results.append(
                    Result(str(policy), case.operation.name, case.caller, str(case.target or ""), *decisions)
                )
            print(f"{os.path.basename(folder)}: {len(cases)} decisions under {policy}", flush=True)
        return results
