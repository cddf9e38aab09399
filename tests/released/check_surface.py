"""Checks that a build still has the commands, flags, keys, routes, metrics, fields and log targets of every release."""

import argparse
import sys
from functools import partial

import surface_cli
import surface_config
import surface_http
import surface_logs
import surface_output
from inventory import Inventory
from log_triggers import TRIGGERS
from releases import all_releases
from results import Results
from sandbox import open_sandbox

MAX_LISTED_FACTS = 8
# Maps each recorded file to the functions that collect its items. Each function gets an empty sandbox.
COLLECTORS = {
    "surface.json": [
        surface_cli.collect_commands,
        surface_config.collect_keys,
        surface_output.collect_node_and_edge,
        surface_http.collect_store_metric,
        surface_output.collect_cluster,
        surface_output.collect_sqlite,
    ],
    "hidden-flags.json": [surface_cli.collect_hidden_flags],
    "config-values.json": [surface_config.collect_values],
    "admin-routes.json": [surface_http.collect_admin_routes],
    "log-targets.json": [
        surface_logs.verify_controls,
        *(partial(surface_logs.collect_target, target) for target in TRIGGERS),
    ],
}


def compare(results, inventory):
    """Counts one check for each recorded item and one for each of its facts. Additions are ignored."""
    for name, facts in inventory.recorded.items():
        if name not in inventory.items:
            results.fail(f"{name} is missing", 1 + len(facts))
            continue
        missing = inventory.missing_facts(name)
        results.passed += 1 + len(facts) - len(missing)
        if missing:
            more = ", ..." if len(missing) > MAX_LISTED_FACTS else ""
            results.fail(f"{name} lacks: {', '.join(missing[:MAX_LISTED_FACTS])}{more}", len(missing))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", help="the glimpse binary to check")
    binary = parser.parse_args().binary
    results = Results()
    for release in all_releases():
        for file, collectors in COLLECTORS.items():
            with results.section(f"{release.name} {file}"):
                inventory = Inventory(release.load(file))
                for collect in collectors:
                    with results.guard(), open_sandbox(binary, release) as sandbox:
                        collect(sandbox, inventory)
                compare(results, inventory)
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
