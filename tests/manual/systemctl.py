"""A stand-in for `systemctl` on a test machine. It runs `ExecStart` of the installed unit `glimpse`.

It applies the unit's user, group, working directory, state directory, umask and file limit, but neither its sandbox nor
`Restart`. Like systemd with `Type=exec`, it does not wait until the node is ready.
"""

import configparser
import os
import resource
import select
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

UNIT = Path("/etc/systemd/system/glimpse.service")
PID_FILE = Path("/run/glimpse.pid")
LOG = Path("/var/log/glimpse.log")


def service() -> configparser.SectionProxy:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.read_string(UNIT.read_text())
    return unit["Service"]


def has_exited(timeout: float = 0) -> bool:
    """Waits for the node to exit. Nothing reaps it before the scenario ends, so its process ID is not reused."""
    if not PID_FILE.exists():
        return True
    process = os.pidfd_open(int(PID_FILE.read_text()))
    return bool(select.select([process], [], [], timeout)[0])


def start() -> None:
    if not has_exited():
        return
    unit = service()
    state = Path("/var/lib", unit["StateDirectory"])
    state.mkdir(exist_ok=True)
    state.chmod(int(unit["StateDirectoryMode"], 8))
    shutil.chown(state, unit["User"], unit["Group"])
    files = min(int(unit["LimitNOFILE"]), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    with LOG.open("ab") as log:
        node = subprocess.Popen(
            shlex.split(unit["ExecStart"]),
            cwd=unit["WorkingDirectory"],
            user=unit["User"],
            group=unit["Group"],
            extra_groups=[],
            umask=int(unit["UMask"], 8),
            env={"PATH": os.environ["PATH"]},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    PID_FILE.write_text(str(node.pid))


def stop(with_signal: signal.Signals = signal.SIGTERM) -> None:
    if not has_exited():
        os.kill(int(PID_FILE.read_text()), with_signal)
    if not has_exited(float(service()["TimeoutStopSec"].removesuffix("s"))):
        sys.exit("systemctl: the node did not stop within TimeoutStopSec")


def main() -> None:
    match sys.argv[1:]:
        case ["daemon-reload"]:
            service()
        case ["start", "glimpse"] | ["enable", "--now", "glimpse"]:
            start()
        case ["stop", "glimpse"]:
            stop()
        case ["kill", "--signal=KILL", "glimpse"]:
            stop(signal.SIGKILL)
        case ["restart", "glimpse"]:
            stop()
            start()
        case arguments:
            sys.exit(f"systemctl: the stand-in does not support {shlex.join(arguments)}")


if __name__ == "__main__":
    main()
