"""Stage `monitoring`: alerts and dashboards with Prometheus, the PROXY protocol with HAProxy, and logs. Needs root.

Each scenario runs as the first process of new PID, mount and network namespaces. It therefore reaches no server of the
host, and its processes and mounts disappear when it ends.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import faults
import haproxy
import logs
import prometheus
from lab import Lab

SCENARIOS: dict[str, Callable[[Lab], None]] = {
    "rules": prometheus.check_files,
    "faults": faults.run,
    "haproxy": haproxy.run,
    "journal": logs.log_to_journal,
    "full-log": logs.fill_log_disk,
    "mount-log": logs.rotate_mount_log,
}


def run_inside(name: str, lab: Lab) -> None:
    if os.getpid() != 1:
        sys.exit("--inside is only for the script's own use")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    try:
        SCENARIOS[name](lab)
    except Exception:
        lab.print_logs()
        raise


def run_isolated(name: str, options: argparse.Namespace) -> bool:
    started = time.monotonic()
    with tempfile.TemporaryDirectory(dir=options.dir) as directory:
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--kill-child", "--mount-proc", "--net"]
        command += [sys.executable, "-B", sys.argv[0], "--inside", "--scenario", name]
        passed = subprocess.run([*command, "--dir", directory, "--binary", options.binary]).returncode == 0
    print(f"scenario {name} {'passed' if passed else 'FAILED'} in {time.monotonic() - started:.0f} s", flush=True)
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for option, meaning in (("--binary", "the glimpse binary"), ("--dir", "a directory for temporary files")):
        parser.add_argument(option, type=lambda path: Path(path).absolute(), required=True, help=meaning)
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="run only this one (can be repeated)")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        run_inside(options.scenario[0], Lab(options.dir, options.binary))
        return 0
    results = [run_isolated(name, options) for name in options.scenario or SCENARIOS]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
