"""Checks that a build keeps the defaults, the exit codes and the labels of text output of the last release."""

import argparse
import contextlib
import os
import signal
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import behavior_defaults
import behavior_edge
import behavior_node
import behavior_registry
from behavior import FILES, Behavior, difference
from releases import LAST_RELEASE, Release
from results import Results, StepError
from sandbox import Sandbox, die_with_parent
from withdrawn import is_withdrawn

RECORDING_RUNS = 3
CONCURRENT_SCENARIOS = 4
# The longest come first.
SCENARIOS = (
    behavior_node.observe_node,
    behavior_registry.observe_cluster,
    behavior_registry.observe_database,
    behavior_edge.observe_edge,
    behavior_defaults.observe_flags,
    behavior_node.observe_without_server,
    behavior_registry.observe_snapshots,
    behavior_node.observe_catalog,
    behavior_registry.observe_glance_files,
    behavior_registry.observe_restores,
    behavior_defaults.observe_configuration,
    behavior_defaults.observe_glance_defaults,
    behavior_defaults.observe_policy,
    behavior_defaults.observe_chart,
)


@contextlib.contextmanager
def private_sandbox(binary):
    """Yields a Sandbox that needs no lock, because the scenarios use neither fixtures nor fixed ports."""
    with contextlib.ExitStack() as stack:
        sandbox = Sandbox(binary, LAST_RELEASE, stack)
        # TMPDIR may be too long for the path of a socket.
        sandbox.root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="glimpse-behavior-", dir="/tmp")))
        yield sandbox


def run_scenario(binary, recording, scenario):
    behavior, results = Behavior(recording), Results()
    results.label = scenario.__name__
    with results.guard(), private_sandbox(binary) as sandbox:
        scenario(sandbox, behavior)
    return behavior.files, results.failed


def observe(results, binary, recording):
    """Returns the content that the files would have for this binary."""
    observed = {file: {} for file in FILES}
    with ProcessPoolExecutor(CONCURRENT_SCENARIOS, initializer=die_with_parent) as pool:
        for files, failed in pool.map(partial(run_scenario, binary, recording), SCENARIOS):
            results.failed += failed
            for file, entries in files.items():
                observed[file] |= entries
    return observed


def compare(results, name, recording, observed):
    for file, entries in recording.items():
        with results.section(f"{name} {file}"):
            for key, expected in entries.items():
                if message := difference(file, key, expected, observed):
                    results.fail(f"{key}: {message}")
                else:
                    results.passed += 1


def check(results, binary):
    recording = {}
    for file in FILES:
        recording[file] = {key: value for key, value in LAST_RELEASE.load(file).items() if not is_withdrawn(key)}
    compare(results, LAST_RELEASE.name, recording, observe(results, binary, recording))


def record(results, binary, release):
    """Writes the files only if the binary then passes further runs against them."""
    if any((release.folder / file).exists() for file in FILES):
        raise StepError(f"{release.name} is already recorded, and a recorded release is never regenerated")

    recording = observe(results, binary, {})
    for _ in range(RECORDING_RUNS - 1):
        compare(results, release.name, recording, observe(results, binary, recording))
    if not results.failed:
        for file, entries in recording.items():
            release.save(file, entries)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", type=os.path.abspath, help="the glimpse binary")
    parser.add_argument("--record", metavar="RELEASE", type=Release, help="write the files of a new release")
    arguments = parser.parse_args()
    if not (os.path.isfile(arguments.binary) and os.access(arguments.binary, os.X_OK)):
        parser.error(f"{arguments.binary} is not an executable file")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    # Some defaults grow with the cores. The recorded ones are those of a small machine.
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:8])

    results = Results()
    with results.guard():
        if arguments.record:
            record(results, arguments.binary, arguments.record)
        else:
            check(results, arguments.binary)
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
