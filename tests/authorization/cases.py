"""Chooses the combinations of operation, caller and target that are compared under one policy."""

import dataclasses
import math
import random

from callers import CALLERS
from operations import OPERATIONS, Operation

# How much less often a target is chosen if the operation cannot succeed on it, whoever the caller is.
UNSUITABLE = 0.02
# Callers whose decisions hardly depend on the target, or that are like another caller, are chosen less often.
RARE_CALLERS = dict.fromkeys(["system-admin", "domain-member", "rejected", "unscoped", "other-no-role"], 0.3)
# Cases that every sample includes, because few others take the same path: operation, caller and target.
ALWAYS = {
    ("members.update-self", "owner", "owned-shared-active-owner-is-member"),
    ("members.delete-self", "accepted", "owned-shared-active"),
    ("members.add", "accepted", "owned-shared-active"),
    ("data.download", "accepted", "owned-private-active-once-shared"),
    ("locations.add", "service", "owned-public-queued"),
    ("locations.list", "service", "owned-private-active"),
    ("images.create-private-for-owner", "other", "None"),
}


@dataclasses.dataclass
class Case:
    operation: Operation
    caller: str
    target: object


def weighted_cases():
    for operation in OPERATIONS:
        # An operation with many targets gets more cases than one with few, but not in proportion.
        share = 1 / math.sqrt(sum(map(operation.suits, operation.targets)))
        for target in operation.targets:
            weight = share if operation.suits(target) else share * UNSUITABLE
            for caller in CALLERS:
                yield Case(operation, caller, target), weight * RARE_CALLERS.get(caller, 1)


def choose(seed, policy, everything=False):
    """Returns a weighted sample of the cases without repetitions, or all of them."""
    generator = random.Random(f"{seed}/{policy}")

    def rank(pair):
        case, weight = pair
        is_required = (case.operation.name, case.caller, str(case.target)) in ALWAYS
        return 0 if is_required else generator.expovariate(weight)

    ranked = sorted(weighted_cases(), key=rank)
    return [case for case, _ in (ranked if everything else ranked[: policy.decisions])]
