"""Starts and stops Glance and the node on a cloud's files."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from lab import Lab, until
from rig.ports import free_port
from rig.processes import Server
from rig.web import responds

OLDER_VENVS = {28: "venv-glance-28", 30: "venv-glance-30"}


class Glance:
    """One release of Glance. It runs one command at a time."""

    def __init__(self, lab: Lab, release: int) -> None:
        self.release = release
        # The newest release is the one that runs this script.
        self.venv = lab.tools / OLDER_VENVS[release] if release in OLDER_VENVS else Path(sys.prefix)
        command = [self.venv / "bin/python", Path(__file__).with_name("glance_host.py")]
        # It stops when its input closes, which also happens if this process is killed.
        host = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.host = lab.stack.enter_context(host)

    def read_number(self) -> int:
        assert self.host.stdout
        return int(self.host.stdout.readline())

    def start(self, etc: Path, command: str, *arguments: str) -> int:
        log = etc.parent / "glance.log"
        print(json.dumps([str(log), command, str(etc), *arguments]), file=self.host.stdin, flush=True)
        return self.read_number()

    @contextmanager
    def serving(self, etc: Path, port: int) -> Iterator[None]:
        """Serves until the block ends, and is then killed, which interrupts any work."""
        pid = self.start(etc, "serve", str(port))
        process = Path(f"/proc/{pid}")
        try:
            until("Glance", lambda: not process.exists() or responds(f"http://127.0.0.1:{port}/healthcheck"))
            if not process.exists():
                raise RuntimeError(f"Glance {self.release} did not start; see glance.log")
            yield
        finally:
            if process.exists():
                os.kill(pid, signal.SIGKILL)
            self.read_number()

    def scrub(self, etc: Path, *restore: str) -> None:
        self.start(etc, "scrub", *restore)
        if self.read_number() != 0:
            raise RuntimeError(f"the scrubber of Glance {self.release} failed; see glance.log")

    def create_schema(self, url: str, folder: Path) -> None:
        config = folder / "glance-manage.conf"
        config.write_text(f"[database]\nconnection = {url}\n")
        command = [str(self.venv / "bin/glance-manage"), "--config-file", str(config), "db_sync"]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode != 0:
            raise SystemExit(f"db_sync of Glance {self.release} failed:\n{done.stderr}")


class Node:
    """Glimpse on Glance's own files."""

    def __init__(self, binary: Path, etc: Path) -> None:
        self.binary, self.log = binary, etc.parent / "glimpse.log"
        self.admin = f"127.0.0.1:{free_port()}"
        self.environment = os.environ | {
            "GLIMPSE_CONFIG": str(etc / "glance-api.conf"),
            "GLIMPSE_ADMIN__LISTEN": self.admin,
            "GLIMPSE_CACHE__SIZE": "256MiB",
            # What the reaper would do to unknown objects after an hour, it must do within the history.
            "GLIMPSE_WORKERS__REAPER__ORPHAN_GRACE": "1s",
        }

    def run(self, *words: str) -> tuple[int, str]:
        """Returns the exit code and all output of a command."""
        done = subprocess.run(
            [self.binary, *words],
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=180,
        )
        with self.log.open("a") as log:
            log.write(f"$ glimpse {' '.join(words)}\n{done.stdout}exit code {done.returncode}\n")
        return done.returncode, done.stdout

    def reaper_is_idle(self) -> bool:
        rows = [line.split() for line in self.run("worker", "list")[1].splitlines()]
        return not any(row[:1] == ["reaper"] and "working" in row for row in rows)

    @contextmanager
    def serving(self, crash: bool) -> Iterator[None]:
        node = Server([self.binary, "serve"], self.log, f"http://{self.admin}/ready", env=self.environment)
        node.start()
        assert node.process
        try:
            node.wait_until_ready()
            yield
        finally:
            node.process.send_signal(signal.SIGKILL if crash else signal.SIGTERM)
            node.process.wait(120)


def expose_ceph_bindings(folder: Path) -> None:
    """Lets this process and Glance import `rados` and `rbd`, which PyPI lacks, and no other module of Debian."""
    folder.mkdir(exist_ok=True)
    for name in ("rados", "rbd"):
        # The links may dangle until the script for Ceph has installed it.
        module = name + EXTENSION_SUFFIXES[0]
        if not (folder / module).is_symlink():
            (folder / module).symlink_to(f"/usr/lib/python3/dist-packages/{module}")
    os.environ["PYTHONPATH"] = str(folder)
    sys.path.append(str(folder))
