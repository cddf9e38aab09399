"""Checks that a build still has the commands, flags, keys, routes, metrics, fields and log targets of every release."""

import argparse
import sys
from functools import partial

import surface_cli
import surface_cluster
import surface_config
import surface_daily
import surface_edge
import surface_http
import surface_logs
import surface_output
import surface_registry
import surface_renamed
from inventory import Inventory
from releases import Release, all_releases
from results import Results
from sandbox import open_sandbox

MAX_LISTED_FACTS = 8
FIRST_RELEASE = Release("8c8fe7e")
# Maps each recorded file to the functions that collect its items. Each function gets an empty sandbox of the first
# release, whose configuration and fixtures every build accepts. They run once, and every release is compared with them.
SHARED_COLLECTORS = {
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
        surface_daily.collect_catalog,
        surface_daily.collect_restores,
        surface_registry.collect_glance_files,
    ],
    "hidden-flags.json": [surface_cli.collect_hidden_flags],
    "config-values.json": [surface_config.collect_values, surface_renamed.collect_renamed_keys],
    "admin-routes.json": [
        surface_http.collect_admin_routes,
        surface_http.collect_token_errors,
        surface_http.collect_hold_routes,
    ],
    "log-targets.json": [
        surface_logs.verify_controls,
        surface_logs.collect_known_targets,
        *(partial(surface_logs.collect_selected_targets, trigger) for trigger in surface_logs.targets_by_trigger()),
    ],
}
# These functions read a release's own files, so they run once for each release.
RELEASE_COLLECTORS = {"surface.json": [surface_config.collect_keys, surface_config.collect_list_output]}


def in_first_release(collect, sandbox, inventory):
    """Runs a shared collector for a caller that has opened the sandbox of another release."""
    with open_sandbox(sandbox.binary, FIRST_RELEASE) as first:
        collect(first, inventory)


# The functions that record each file, given a sandbox of the new release.
COLLECTORS = {
    file: [*(partial(in_first_release, collect) for collect in shared), *RELEASE_COLLECTORS.get(file, ())]
    for file, shared in SHARED_COLLECTORS.items()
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


def run_collectors(results, binary, release, collectors, inventory):
    for collect in collectors:
        with results.guard(), open_sandbox(binary, release) as sandbox:
            collect(sandbox, inventory)


def check_file(results, binary, file):
    releases = all_releases()
    inventories = {release: Inventory(release.load(file)) for release in releases}
    shared = Inventory.expecting_all(inventories.values())
    run_collectors(results, binary, FIRST_RELEASE, SHARED_COLLECTORS[file], shared)
    for release, inventory in inventories.items():
        with results.section(f"{release.name} {file}"):
            for name, facts in shared.items.items():
                inventory.add(name, facts)
            run_collectors(results, binary, release, RELEASE_COLLECTORS.get(file, ()), inventory)
            compare(results, inventory)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", help="the glimpse binary to check")
    binary = parser.parse_args().binary
    results = Results()
    for file in SHARED_COLLECTORS:
        with results.section(f"all releases {file}"):
            check_file(results, binary, file)
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
