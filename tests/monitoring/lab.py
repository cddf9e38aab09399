"""Starts nodes, edges and other servers. It runs in private namespaces, so addresses and ports are fixed."""

import errno
import json
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

from rig import waiting
from rig.processes import spawn
from rig.web import request

ROOT = Path(__file__).resolve().parents[2]
LOG_LINES = 15

# An OSError, such as a refused connection, counts as false, and so does a wait inside the probe that times out.
until = partial(waiting.until, interval=0.2, ignore=(OSError, waiting.Failure))


def upload(api: str, data: bytes) -> str:
    """Creates an active image and returns the path of its data."""
    fields = json.dumps({"disk_format": "raw", "container_format": "bare"}).encode()
    path = str(json.loads(request(f"{api}/v2/images", "POST", fields))["file"])
    request(api + path, "PUT", data, "application/octet-stream")
    return path


def mount_tmpfs(path: Path, size: str) -> None:
    path.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size},mode=0700", "tmpfs", path], check=True)


def fill(filler: Path) -> None:
    """Extends a file until its file system is full."""
    with filler.open("ab", buffering=0) as file:
        try:
            while True:
                file.write(bytes(1 << 20))
        except OSError as error:
            assert error.errno == errno.ENOSPC, error


class Lab:
    """The processes and files of one scenario. The processes end with the PID namespace."""

    def __init__(self, directory: Path, binary: Path) -> None:
        self.directory = directory
        self.binary = binary
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def write(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.write_text(text)
        return path

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def spawn(self, name: str, *command: str | Path) -> None:
        self.processes[name] = spawn(command, self.log(name), cwd=self.directory)

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def configure(self, name: str, host: str, keys: str) -> None:
        """Writes the configuration of a node or edge, whose data directory is a small file system of its own."""
        mount_tmpfs(self.directory / name, "128m")
        self.write(
            f"{name}.toml",
            f"""
            node = {{name = "{name}", data_dir = "{self.directory / name}/data", keep_free = "4MiB"}}
            api.listen = "{host}:9292"
            admin.listen = "{host}:9295"
            cache = {{size = "32MiB", pinned_size = "8MiB", memory = "16MiB", keep_free = "4MiB"}}
            {keys}
            """,
        )

    def serve(self, name: str) -> None:
        self.spawn(name, self.binary, "serve", "--config", f"{name}.toml")

    def wait_until_ready(self, host: str) -> None:
        until(f"{host} is ready", lambda: request(f"http://{host}:9295/ready"))

    def log_records(self, name: str) -> list[dict[str, Any]]:
        lines = self.log(name).read_text().splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("\n")]

    def print_logs(self) -> None:
        for log in sorted(self.directory.glob("*.log")):
            print(f"The end of {log.name}:", *log.read_text(errors="replace").splitlines()[-LOG_LINES:], sep="\n")
