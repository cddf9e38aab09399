"""Stage `manual`: runs the shell blocks of the README and of the operator's pages as written. Needs root.

Each scenario follows some procedures on its own machines (`machine.py`) and checks their outcome. It runs as the first
process of new PID, mount and network namespaces, so its processes, mounts and links disappear when it ends.

The run fails if a block was not run. To add a block to one of `PAGES`, also follow it in that page's scenario.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import page_backup
import page_certificates
import page_cluster
import page_edge
import page_readme
import page_upgrade
from machine import Lab
from markdown import read_page

PAGES = ("README.md", "docs/cluster.md", "docs/backup.md", "docs/upgrade.md", "docs/edge.md")

# The blocks that are not run, by their commands without comments, each with the reason.
NOT_RUN = {
    ("cargo xtask run", "cargo xtask test"): "`.ci/run` runs both commands",
    (
        "apt install ./glimpse_*.deb",
        "until glimpse status --config /etc/glimpse/glimpse.toml > /dev/null; do sleep 1; done",
    ): "stage package runs it",
}

SCENARIOS: dict[str, Callable[[Lab], None]] = {
    "edge": page_edge.serve_and_prefetch,
    "restore": page_backup.back_up_and_restore,
    "quorum": page_backup.recover_quorum,
    "cluster": page_cluster.replace_and_remove,
    "upgrade": page_upgrade.rolling_upgrade,
    "readme": page_readme.tour,
    "site": page_edge.share_a_cache,
    "salvage": page_backup.salvage_tables,
    "scheduled": page_backup.restore_scheduled_snapshot,
    "keys": page_certificates.repeat_recipes,
}
CONCURRENT_SCENARIOS = 2
LOG_LINES = 15


def run_inside(name: str, lab: Lab) -> None:
    """Runs one scenario in the namespaces that `run_isolated` has created."""
    if os.getpid() != 1:
        sys.exit("--inside is only for the script's own use")
    try:
        SCENARIOS[name](lab)
    except Exception:
        for machine in lab.machines:
            log = machine.run(f"touch /var/log/glimpse.log; tail -n {LOG_LINES} /var/log/glimpse.log")
            print(f"The end of the log of {machine.name}:\n{log.decode(errors='replace')}", flush=True)
        raise
    (lab.directory / "ran.json").write_text(json.dumps(sorted(lab.ran)))


def run_isolated(name: str, binary: Path, options: argparse.Namespace) -> list[str] | None:
    """Returns the places of the blocks that the scenario has run, or None if it failed."""
    started = time.monotonic()
    with tempfile.TemporaryDirectory(dir=binary.parent) as directory:
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--kill-child", "--mount-proc", "--net"]
        command += [sys.executable, "-B", __file__, "--inside", "--scenario", name, "--dir", directory]
        command += ["--binary", str(binary), "--clients", str(options.clients), "--faketime", str(options.faketime)]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        if done.returncode != 0:
            print(f"scenario {name} FAILED:\n{done.stdout}", file=sys.stderr)
            return None
        ran: list[str] = json.loads(Path(directory, "ran.json").read_text())
    print(f"scenario {name} passed in {time.monotonic() - started:.0f} s; blocks: {len(ran)}", flush=True)
    return ran


def all_blocks_ran(ran: set[str]) -> bool:
    """Reports the blocks that did not run. All but TOML and diagrams count, so another label does not hide one."""
    blocks = [block for page in PAGES for block in read_page(page).blocks if block.language not in ("toml", "mermaid")]
    missed = [block for block in blocks if block.place not in ran]
    print(f"ran {len(blocks) - len(missed)} of the {len(blocks)} shell blocks in {', '.join(PAGES)}")
    complete = True
    for block in missed:
        commands = tuple(line.partition(" #")[0].strip() for line in block.text.splitlines())
        if commands in NOT_RUN:
            print(f"not run: {block.place} ({'; '.join(commands)}): {NOT_RUN[commands]}")
        else:
            print(f"{block.place}: no scenario in tests/manual runs this block:\n{block.text}", file=sys.stderr)
            complete = False
    return complete


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for option, meaning in (
        ("--binary", "the glimpse binary"),
        ("--clients", "the bin directory of a virtual environment with python-openstackclient"),
        ("--faketime", "the library libfaketimeMT.so.1"),
        ("--dir", "a directory on a disk, for temporary files"),
    ):
        parser.add_argument(option, type=lambda path: Path(path).absolute(), required=True, help=meaning)
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="run only this one (can be repeated)")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    os.umask(0o022)
    if options.inside:
        run_inside(options.scenario[0], Lab(options.dir, options.binary, options.clients, options.faketime))
        return 0

    with tempfile.TemporaryDirectory(dir=options.dir) as directory, ThreadPoolExecutor(CONCURRENT_SCENARIOS) as pool:
        # Each machine installs its own copy, and debug information would make that slow.
        binary = Path(directory, "glimpse")
        subprocess.run(["strip", "--strip-debug", "-o", binary, options.binary], check=True)
        results = list(pool.map(lambda name: run_isolated(name, binary, options), options.scenario or SCENARIOS))
    if None in results:
        return 1
    return 0 if options.scenario or all_blocks_ran({place for ran in results for place in ran or []}) else 1


if __name__ == "__main__":
    sys.exit(main())
