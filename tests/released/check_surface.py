"""Checks that a build has the commands, flags, keys, routes, metrics, fields and log targets of the last release."""

import argparse
import sys

import surface_cli
import surface_cluster
import surface_config
import surface_daily
import surface_edge
import surface_http
import surface_logs
import surface_output
import surface_raw_view
import surface_registry
from inventory import Inventory
from releases import LAST_RELEASE
from results import Results
from sandbox import open_sandbox
from withdrawn import is_withdrawn

MAX_LISTED_FACTS = 8
# Maps each recorded file to the functions that collect its items. Each function gets an empty sandbox.
COLLECTORS = {
    "surface.json": [
        surface_cli.collect_commands,
        surface_output.collect_node_and_edge,
        surface_http.collect_store_metric,
        surface_output.collect_cluster,
        surface_output.collect_sqlite,
        surface_output.collect_other_commands,
        surface_output.collect_optional_workers,
        surface_http.collect_notification_metrics,
        surface_cluster.collect_membership,
        surface_cluster.collect_snapshots,
        surface_registry.collect_migration,
        surface_edge.collect_site,
        surface_edge.collect_nova,
        surface_edge.collect_sharing,
        surface_daily.collect_daily_commands,
        surface_daily.collect_last_use,
        surface_daily.collect_catalog,
        surface_daily.collect_restores,
        surface_raw_view.collect_routes,
        surface_raw_view.collect_usage,
        surface_registry.collect_glance_files,
        surface_config.collect_keys,
        surface_config.collect_list_output,
    ],
    "hidden-flags.json": [surface_cli.collect_hidden_flags],
    "config-values.json": [surface_config.collect_values],
    "admin-routes.json": [
        surface_http.collect_admin_routes,
        surface_http.collect_token_errors,
        surface_http.collect_hold_routes,
    ],
    "log-targets.json": [surface_logs.verify_controls, surface_logs.collect_targets],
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


def load_promises(file):
    items = LAST_RELEASE.load(file).items()
    return {name: [fact for fact in facts if not is_withdrawn(fact)] for name, facts in items if not is_withdrawn(name)}


def check_file(results, binary, file):
    inventory = Inventory(load_promises(file))
    for collect in COLLECTORS[file]:
        with results.guard(), open_sandbox(binary, LAST_RELEASE) as sandbox:
            collect(sandbox, inventory)
    compare(results, inventory)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", help="the glimpse binary to check")
    binary = parser.parse_args().binary
    results = Results()
    for file in COLLECTORS:
        with results.section(f"{LAST_RELEASE.name} {file}"):
            check_file(results, binary, file)
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
