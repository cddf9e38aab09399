"""Builds seeded histories with real releases of Glance, switches each to Glimpse, and goes back. See README.md."""

import argparse
import functools
import os
import shlex
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "differential"))

from accepted import Accepted  # noqa: E402
from cloud import Cloud, Plan  # noqa: E402
from database import Databases  # noqa: E402
from history import History  # noqa: E402
from lab import Lab  # noqa: E402
from programs import Glance, Node, expose_ceph_bindings  # noqa: E402

DEFAULT_SEEDS, FULL_SEEDS = range(12), range(60)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", type=Path, required=True, help="the glimpse binary")
    parser.add_argument("--work", type=Path, required=True, help="a directory for the servers and the histories")
    parser.add_argument(
        "--tools", type=Path, default=Path(sys.prefix).parent, help="the directory with Keystone and the older releases"
    )
    parser.add_argument("--seed", type=int, nargs="+", help="run only these histories")
    parser.add_argument("--full", action="store_true", help=f"run {len(FULL_SEEDS)} histories")
    parser.add_argument("--port", type=int, default=10600, help="the first of 300 ports for Ceph, Swift and MariaDB")
    parser.add_argument("--keep-servers", action="store_true", help="leave Ceph and MariaDB running for the next run")
    return parser.parse_args()


def run_history(
    plan: Plan, binary: Path, databases: Databases, releases: Callable[[int], Glance], accepted: Accepted
) -> bool:
    """Prints the result of one history, and returns whether it passed. A failed history keeps its directory."""
    lab, began = databases.lab, time.monotonic()
    folder = lab.work / f"seed-{plan.seed}"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    first = releases(plan.first_release)
    database = databases.mariadb(first) if plan.engine == "mariadb" else databases.sqlite(first, folder)
    cloud = Cloud(plan, lab, folder, database)

    history = History(cloud, releases, Node(binary, cloud.etc), accepted)
    try:
        history.run()
    except Exception:
        history.mismatches[f"{history.step}: the history ended early\n{traceback.format_exc()}"] = []
    database.connection.close()

    verdict = "FAILED" if history.mismatches else "ok"
    print(f"seed {plan.seed}: {verdict}: {plan} ({len(cloud.images)} images, {time.monotonic() - began:.0f} s)")
    for mismatch, images in history.mismatches.items():
        print(f"  - {mismatch}", *images, sep="\n      ")
    if history.mismatches:
        replay = [sys.executable, __file__, "--node", binary, "--work", lab.work, "--seed", plan.seed]
        print(f"  logs: {folder}\n  replay: {shlex.join(map(str, replay))}")
    else:
        shutil.rmtree(folder)
    sys.stdout.flush()
    return not history.mismatches


def main() -> int:
    arguments = parse_arguments()
    seeds = arguments.seed or (FULL_SEEDS if arguments.full else DEFAULT_SEEDS)
    binary, work = arguments.node.absolute(), arguments.work.absolute()
    work.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "no_proxy": "127.0.0.1", "PYTHONWARNINGS": "ignore"}
    expose_ceph_bindings(work / "bindings")
    accepted = Accepted(HERE / "differences.toml")

    with ExitStack() as stack:
        lab = Lab(stack, arguments.tools.absolute(), work, arguments.port, arguments.keep_servers)
        plans = [Plan.of(seed) for seed in seeds]
        if any("rbd" in str(plan) for plan in plans):
            # This installs Ceph's bindings if they are missing, and must precede Glance's imports.
            _ = lab.ceph
        databases, releases = Databases(lab), functools.cache(functools.partial(Glance, lab))
        failed = [plan.seed for plan in plans if not run_history(plan, binary, databases, releases, accepted)]

    unused = accepted.unused() if arguments.full and not arguments.seed else []
    for entry in unused:
        print(f"no history had this entry of differences.toml: {entry.name()}")
    print(f"{len(plans) - len(failed)} of {len(plans)} histories passed" + (f"; failed: {failed}" if failed else ""))
    return 1 if failed or unused else 0


if __name__ == "__main__":
    sys.exit(main())
