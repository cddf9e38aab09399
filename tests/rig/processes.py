"""Starts programs with their output in a log, waits until they are ready, and stops them."""

import shlex
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

from .waiting import Failure, require, until
from .web import responds

TESTS = Path(__file__).resolve().parents[1]
Command = Sequence[str | Path]


def spawn(command: Command, log: Path | str, **options: Any) -> subprocess.Popen[bytes]:
    """Starts a program whose output is appended to `log`. `options` are those of `Popen`."""
    options.setdefault("stdin", subprocess.DEVNULL)
    with open(log, "ab") as output:
        return subprocess.Popen(command, stdout=output, stderr=output, **options)


class Server:
    """A program that can be started again. `ready` is a URL that responds once it is ready, or a function."""

    def __init__(self, command: Command, log: Path | str, ready: str | Callable[[], object], **options: Any) -> None:
        self.command, self.log, self.ready, self.options = command, Path(log), ready, options
        self.name = self.log.stem
        self.process: subprocess.Popen[bytes] | None = None

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def output(self) -> str:
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def start(self) -> None:
        """Starts the program unless it runs, and does not wait for it."""
        if not self.is_running():
            self.process = spawn(self.command, self.log, **self.options)

    def wait_until_ready(self, seconds: float = 60) -> None:
        """Fails at once if the program exits."""

        def is_ready() -> object:
            require(self.is_running(), f"{self.command[0]} has exited")
            return responds(self.ready) if isinstance(self.ready, str) else self.ready()

        try:
            until(f"{self.command[0]} is ready", is_ready, seconds)
        except Failure as failure:
            raise Failure(f"{failure}\nThe end of {self.log}:\n{self.output()[-4000:]}") from None

    def stop(self, seconds: float = 30) -> None:
        """Sends SIGTERM, and kills the program if it still runs after `seconds`."""
        if self.process:
            self.process.terminate()
            try:
                self.process.wait(seconds)
            except subprocess.TimeoutExpired:
                self.kill()

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    @contextmanager
    def running(self, seconds: float = 60) -> Iterator[Self]:
        """The block begins once the program is ready, and its end stops the program."""
        self.start()
        try:
            self.wait_until_ready(seconds)
            yield self
        finally:
            self.stop()


def enter_together(stack: ExitStack, blocks: Sequence[AbstractContextManager[Any]]) -> None:
    """Enters the blocks at once, because a member of a cluster is ready only when there is a majority."""
    list(ThreadPoolExecutor(len(blocks)).map(stack.enter_context, blocks))


def serve_script(stack: ExitStack, name: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Runs a script of `tests/servers` until `stack` closes, and returns the variables that describe its server."""
    # The script closes its output once the server is ready, and stops it when its input closes.
    command = [str(TESTS / f"servers/{name}.sh"), "serve"]
    script = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    stack.enter_context(script)
    assert script.stdout
    exports = script.stdout.read()
    require(exports, f"{name}.sh could not start its server")
    return parse_exports(exports)


def parse_exports(text: str) -> dict[str, str]:
    return dict(word.split("=", 1) for word in shlex.split(text) if word != "export")
