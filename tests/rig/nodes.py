"""Configures and runs a node or an edge on loopback."""

import json
from collections.abc import Mapping
from pathlib import Path

from .ports import free_port
from .processes import Command, Server


def to_toml(settings: Mapping[str, object]) -> str:
    """Returns the text of a configuration file. A key may have dots, and one whose value is None is left out."""
    return "".join(f"{key} = {inline(value)}\n" for key, value in settings.items() if value is not None)


def inline(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)} = {inline(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(inline, value)) + "]"
    return json.dumps(value)


class Node(Server):
    """Keeps `glimpse.toml`, `data` and `log` in the new directory `folder`. `prefix` is a command that runs it."""

    def __init__(
        self,
        binary: Path | str,
        folder: Path,
        settings: Mapping[str, object],
        admin_host: str = "127.0.0.1",
        prefix: Command = (),
    ) -> None:
        self.binary, self.folder = binary, folder
        self.api_port, self.admin_port = free_port(), free_port()
        self.url, self.admin_url = f"http://127.0.0.1:{self.api_port}", f"http://127.0.0.1:{self.admin_port}"
        own = {
            "node.data_dir": str(folder / "data"),
            "api.listen": f"127.0.0.1:{self.api_port}",
            "admin.listen": f"{admin_host}:{self.admin_port}",
        }
        folder.mkdir()
        (folder / "glimpse.toml").write_text(to_toml({**own, **settings}))

        command = [*prefix, binary, "serve", "--config", "glimpse.toml"]
        super().__init__(command, folder / "log", f"{self.admin_url}/ready", cwd=folder)
        self.name = folder.name
