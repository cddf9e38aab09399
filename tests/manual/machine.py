"""Test machines: private mount and network namespaces on one bridge, in which commands and code blocks run.

The bridge is in the scenario's own network namespace (see `run.py`), and no machine has a route to anything else.
"""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from markdown import Block
from rig import waiting
from rig.waiting import Failure

HERE = Path(__file__).resolve().parent
# The working directory of the operator, who is root.
HOME = "/srv/admin"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
# The deadline in seconds for one command or one condition. Only a failure takes this long.
TIMEOUT = 120

# A command that fails counts as false.
until = partial(waiting.until, seconds=TIMEOUT, ignore=(Failure,))


def expect(condition: object, what: str) -> None:
    if not condition:
        raise Failure(f"expected that {what}")


@dataclass
class Lab:
    """The machines of one scenario, the tools that they use, and the places of the blocks that they have run."""

    directory: Path
    binary: Path
    clients: Path
    faketime: Path
    machines: list["Machine"] = field(default_factory=list)
    ran: set[str] = field(default_factory=set)

    def add_machine(self, name: str) -> "Machine":
        """Starts a machine with the next address, beginning at 10.0.0.1."""
        if not self.machines:
            ip("link add name lab up type bridge")
        machine = Machine(self, name, f"10.0.0.{len(self.machines) + 1}")
        self.machines.append(machine)
        return machine

    def set_host_names(self, *entries: tuple[str, "Machine"]) -> None:
        hosts = "127.0.0.1 localhost\n" + "".join(f"{machine.address} {name}\n" for name, machine in entries)
        for machine in self.machines:
            machine.write("/etc/hosts", hosts)


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


class Machine:
    def __init__(self, lab: Lab, name: str, address: str) -> None:
        self.lab, self.name, self.address = lab, name, address
        self.environment = {"PATH": PATH, "HOME": HOME, "LANG": "C.UTF-8"}
        directory = lab.directory / name
        binary = directory / f"disk{HOME}/target/dist/glimpse"
        binary.parent.mkdir(parents=True)
        binary.hardlink_to(lab.binary)

        # The overlay shows only the host's root file system, and Python may be on another one.
        tools = [path for path in (lab.clients.parent, Path(sys.base_prefix)) if path != Path("/usr")]
        self._holder = subprocess.Popen(
            ["unshare", "--mount", "--net", HERE / "boot.sh", directory, *tools],
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        expect(self._holder.stdout and self._holder.stdout.readline() == b"ready\n", f"machine {name} starts")
        ip(f"link add name to-{name} up master lab type veth peer name eth0 netns {self._holder.pid}")
        self.run(f"ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up")
        self.write("/etc/nsswitch.conf", "passwd: files\ngroup: files\nshadow: files\nhosts: files\n")
        self.write("/etc/hosts", "127.0.0.1 localhost\n")
        systemctl = f"#!{Path(sys.executable).resolve()}\n{(HERE / 'systemctl.py').read_text()}"
        self.write("/usr/bin/systemctl", systemctl, mode="0755")

    def run(self, script: str, stdin: bytes = b"") -> bytes:
        """Runs a script as root and returns its standard output. Fails unless it exits with code 0."""
        try:
            done = subprocess.run(
                self._command(script), env=self.environment, input=stdin, capture_output=True, timeout=TIMEOUT
            )
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.name}: timed out:\n{script}") from None
        if done.returncode != 0:
            output = (done.stdout[-2000:] + done.stderr[-2000:]).decode(errors="replace")
            raise Failure(f"{self.name}: exit code {done.returncode}:\n{script}\n{output}")
        return done.stdout

    def write(self, path: str, content: str | bytes, mode: str = "0644") -> None:
        data = content.encode() if isinstance(content, str) else content
        self.run(f"install -D -m {mode} /dev/fd/0 {shlex.quote(path)}", stdin=data)

    def read(self, path: str) -> bytes:
        return self.run(f"cat {shlex.quote(path)}")

    def follow(self, block: Block, names: Mapping[str, str] | None = None) -> str:
        """Runs a block of the manual as written, apart from the example `names`, and returns its standard output."""
        return self.run(self._script(block, names or {})).decode()

    @contextmanager
    def running(
        self, command: Block | str, names: Mapping[str, str] | None = None, environment: Mapping[str, str] | None = None
    ) -> Iterator[None]:
        """Runs a command that does not end by itself, and stops it afterwards. Fails if it has ended earlier."""
        script = command if isinstance(command, str) else self._script(command, names or {})
        # The trap makes the shell wait for its command after SIGTERM.
        prelude = "exec >> /var/log/glimpse.log 2>&1; trap exit TERM\n"
        prelude += "".join(f"export {name}={shlex.quote(value)}\n" for name, value in (environment or {}).items())
        shell = subprocess.Popen(
            self._command(prelude + script), env=self.environment, stdin=subprocess.DEVNULL, start_new_session=True
        )
        yield
        expect(shell.poll() is None, f"this still runs on {self.name}:\n{script}")
        os.killpg(shell.pid, signal.SIGTERM)
        shell.wait(TIMEOUT)

    def _script(self, block: Block, names: Mapping[str, str]) -> str:
        print(f"{self.name}: {block.place}", flush=True)
        self.lab.ran.add(block.place)
        script = block.text
        if block.language == "console":
            script = "\n".join(line[2:] for line in script.splitlines() if line.startswith("$ "))
        for old, new in names.items():
            expect(old in script, f"{block.place} contains {old}")
            script = script.replace(old, new)
        return script

    def _command(self, script: str) -> list[str]:
        enter = ["nsenter", "--target", str(self._holder.pid), "--mount", "--net"]
        return [*enter, "env", "--chdir", HOME, "bash", "--norc", "-e", "-o", "pipefail", "-c", script]
