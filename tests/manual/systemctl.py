"""A stand-in for `systemctl` on a test machine. It runs `ExecStart` of the installed unit `glimpse`.

It applies the unit's user, group, working directory, state directory, umask and file limit, but neither its sandbox nor
`Restart`. Like systemd with `Type=notify`, it waits until the node reports that it has started.
"""

import configparser
import os
import resource
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

UNIT = Path("/etc/systemd/system/glimpse.service")
PID_FILE = Path("/run/glimpse.pid")
NOTIFY_SOCKET = Path("/run/glimpse.notify")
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
    NOTIFY_SOCKET.unlink(missing_ok=True)
    notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notifications.bind(str(NOTIFY_SOCKET))
    NOTIFY_SOCKET.chmod(0o666)
    with LOG.open("ab") as log:
        node = subprocess.Popen(
            shlex.split(unit["ExecStart"]),
            cwd=unit["WorkingDirectory"],
            user=unit["User"],
            group=unit["Group"],
            extra_groups=[],
            umask=int(unit["UMask"], 8),
            env={"PATH": os.environ["PATH"], "NOTIFY_SOCKET": str(NOTIFY_SOCKET)},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    PID_FILE.write_text(str(node.pid))
    process = os.pidfd_open(node.pid)
    while notifications in select.select([notifications, process], [], [])[0]:
        if b"READY=1" in notifications.recv(4096).splitlines():
            return
    sys.exit("systemctl: the node exited before it had started")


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
