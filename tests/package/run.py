"""Stage `package`: writes the files of a release and tests them. Needs root, and tests/manual in PYTHONPATH.

All but one of the tests run as the first process of new PID, mount and network namespaces, so they reach no other host,
and their processes, mounts and links disappear when they end.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import archives
import ceph_sources
import chart
import chart_upgrade
import contents
import failed_check
import image
import service
import tour
from common import Packages, run
from markdown import ROOT

Test = Callable[[Packages], None]

# The groups run in parallel, and the tests of a group in order.
GROUPS: list[list[Test]] = [
    [
        service.the_deb_installs_serves_upgrades_and_keeps_its_data,
        tour.the_tour_works_with_the_deb,
        tour.the_tour_works_with_the_tarball_without_root,
    ],
    [
        archives.the_deb_is_complete_and_passes_lintian,
        contents.the_release_has_every_file_with_its_checksum,
        contents.the_sbom_and_the_notices_cover_what_the_binary_links,
        contents.a_failed_release_leaves_nothing_and_replaces_nothing,
        chart_upgrade.an_upgrade_refuses_other_founders,
        chart_upgrade.an_upgrade_prints_the_steps_to_larger_volumes,
        chart_upgrade.an_upgrade_restarts_no_node_while_one_is_down,
        failed_check.the_deb_restarts_only_units_that_pass_the_check,
        failed_check.the_rpm_restarts_only_units_that_pass_the_check,
    ],
    [
        archives.the_rpm_is_complete_and_installs,
        archives.the_tarball_is_complete_and_its_binary_runs,
        contents.every_package_has_the_manual_and_the_notices,
        image.the_image_starts_without_kolla_and_converts,
        image.the_image_follows_kollas_convention,
        image.kolla_files_and_cas_last_as_long_as_their_entries,
        chart.the_charts_default_configurations_are_valid,
        chart.replacing_or_adding_a_node_restarts_no_other,
        chart.a_new_edge_starts_first_unless_it_shares_a_directory,
        chart.the_stop_hook_does_not_shorten_the_grace_period,
        chart.the_charts_pods_form_a_cluster_that_grows_and_replaces_a_volume,
        chart_upgrade.an_upgrade_first_checks_the_new_configurations,
        chart_upgrade.a_single_founder_can_be_replaced,
    ],
]


def passes(test: Test, packages: Packages) -> bool:
    started = time.monotonic()
    try:
        test(packages)
    except Exception:
        print(f"{test.__name__} FAILED:\n{traceback.format_exc()}", file=sys.stderr, flush=True)
        return False
    print(f"{test.__name__} passed in {time.monotonic() - started:.0f} s", flush=True)
    return True


def run_selected(tests: list[Test], packages: Packages, words: str) -> list[bool]:
    return [passes(test, packages) for test in tests if any(word in test.__name__ for word in words.split(","))]


def run_inside(packages: Packages, words: str) -> int:
    if os.getpid() != 1:
        sys.exit("--inside is only for the script's own use")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")

    with ThreadPoolExecutor() as pool:
        groups = pool.map(lambda tests: run_selected(tests, packages, words), GROUPS)
        results = [result for group in groups for result in group]
    return 0 if results and all(results) else 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for option, meaning in (
        ("--binary", "the glimpse binary"),
        ("--helm", "the helm binary"),
        ("--syft", "the syft binary"),
        ("--clients", "the bin directory of a virtual environment with the OpenStack client"),
        ("--dir", "a directory on a disk, in which the Debian trees are kept"),
    ):
        parser.add_argument(option, type=lambda path: Path(path).absolute(), required=True, help=meaning)
    parser.add_argument("--release", metavar="COMMIT", help="the last release; without it, no upgrade from it runs")
    parser.add_argument("--release-binary", type=lambda path: Path(path).absolute(), help="that release's binary")
    parser.add_argument("--only", default="", help="run only the tests whose names contain this, or one of A,B")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    tools = options.helm, options.syft, options.clients
    os.umask(0o022)
    if options.release:
        GROUPS[0].append(service.the_deb_upgrades_the_last_release)
        GROUPS[1].append(failed_check.the_last_release_keeps_running_with_a_setting_that_is_now_invalid)
    if options.inside:
        return run_inside(Packages(options.binary, options.dir, options.inside, *tools), options.only)

    with ThreadPoolExecutor() as pool:
        trees = {"debian": "tests/package/root.sh", "base": "ops/package/image/base.sh"}
        list(pool.map(lambda tree: subprocess.run([ROOT / trees[tree], options.dir / tree], check=True), trees))
    with tempfile.TemporaryDirectory(dir=options.dir) as directory:
        packages = Packages(options.binary, options.dir, Path(directory), *tools)
        if not all(run_selected([ceph_sources.the_image_takes_librbd_from_a_named_repository], packages, options.only)):
            return 1
        packages.release()
        if options.release:
            packages.build_released_deb(options.release, options.release_binary)
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--kill-child", "--mount-proc", "--net"]
        return subprocess.run([*command, sys.executable, "-B", *sys.argv, "--inside", directory]).returncode


if __name__ == "__main__":
    sys.exit(main())
