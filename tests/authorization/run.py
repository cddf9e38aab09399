"""Checks that Glimpse never allows a request that Glance refuses, and never shows an item that Glance hides.

    run.py --node BINARY --venv GLANCE_VENV --work FOLDER [--seed N]
    run.py ... --policy open/new --operation 'members.*'              a part of the standard run
    run.py ... --policy open/new --operation images.delete --all      every caller and target instead of a sample

A policy's name ends in /new or /old for the value of `enforce_new_defaults`. Cases do not depend on each other, so the
seed and the filters replay any of them. The rules of each policy are written to FOLDER/policies.

Exceptions are listed in documented.toml. Requests that only Glance allows, and refusals with different statuses, are
reported but do not fail the test.
"""

import argparse
import concurrent.futures
import fnmatch
import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))

import cases
import policies
import verdict

SEED = 1
MINIMUM_DECISIONS = 20_000
FILTERS = ("policy", "operation", "caller", "target")
# The processes inherit the plan, because operations contain functions that cannot be pickled.
PLAN = []


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--node", required=True, type=os.path.abspath, help="the glimpse binary")
    parser.add_argument("--venv", required=True, type=os.path.abspath, help="a virtual environment with Glance")
    parser.add_argument("--work", required=True, type=os.path.abspath, help="a directory for both services' files")
    parser.add_argument("--seed", type=int, default=SEED)
    for name in FILTERS:
        parser.add_argument(f"--{name}", default="*", metavar="PATTERN", help=f"a shell pattern for the {name}")
    parser.add_argument("--all", action="store_true", help="compare all cases that match, instead of a sample")
    parser.add_argument("--examples", type=int, default=0, help="the number of cases to print for each difference")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes, each with a Glance and a node")
    return parser.parse_args()


def make_plan(options):
    """Returns the selected policies, each with its selected cases."""
    import glance.policies

    def selected(**names):
        return all(fnmatch.fnmatchcase(str(name), getattr(options, key)) for key, name in names.items())

    folder = Path(options.work, "policies")
    folder.mkdir(parents=True, exist_ok=True)
    plan = []
    rule_names = [rule.name for rule in glance.policies.list_rules()]
    for policy in policies.policies(options.seed, rule_names):
        (folder / f"{policy.name}.json").write_text(json.dumps(policy.rules, indent=1))
        if selected(policy=policy):
            sample = cases.choose(options.seed, policy, options.all)
            if "tasks_api_access" not in rule_names:
                # Glance 2027.1 has removed /v2/tasks, so it makes no decisions there.
                sample = [case for case in sample if not case.operation.path.startswith("/v2/tasks")]
            chosen = [c for c in sample if selected(operation=c.operation.name, caller=c.caller, target=c.target)]
            plan += [(policy, chosen)] if chosen else []
    return plan


def run_share(options, job):
    """Compares this process's share of the cases of each policy."""
    import compare

    share = [(policy, chosen[job :: options.jobs]) for policy, chosen in PLAN]
    return compare.compare(share, os.path.join(options.work, f"job{job}"), options.node, options.venv)


def coverage_problems(results, documented, options):
    """Returns the reasons why a complete run proves less than it should."""
    problems = [f"no case of {operation} was allowed by both services" for operation in verdict.never_allowed(results)]
    if len(results) < MINIMUM_DECISIONS:
        problems.append(f"fewer than {MINIMUM_DECISIONS} decisions were compared")
    if options.seed == SEED:
        problems += [f"documented.toml: no case matches {entry.name()}" for entry in documented.unused()]
    return problems


def main():
    options = parse_arguments()
    if Path(sys.prefix).resolve() != Path(options.venv).resolve():
        python = os.path.join(options.venv, "bin", "python")
        os.execv(python, [python, "-B", "-W", "ignore", *sys.argv])
    started = time.monotonic()
    documented = verdict.load_documented()
    PLAN.extend(make_plan(options))
    if not PLAN:
        sys.exit("no case matches the filters")
    print(f"seed {options.seed}", flush=True)
    with concurrent.futures.ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork")) as pool:
        shares = [pool.submit(run_share, options, job) for job in range(options.jobs)]
        results = [result for share in shares for result in share.result()]
    violations = verdict.report(results, documented, options.examples)
    is_complete = all(getattr(options, name) == "*" for name in FILTERS)
    problems = coverage_problems(results, documented, options) if is_complete else []
    for problem in problems:
        print(problem)
    print(f"{violations} violations in {time.monotonic() - started:.0f} seconds; replay with --seed {options.seed}")
    sys.exit(1 if violations or problems else 0)


if __name__ == "__main__":
    main()
