"""Prepares a MariaDB of a suite's own. Suites that share one with the Rust tests use `tests/servers/mariadb.sh`."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from .waiting import require

# The server gets this path relative to its data directory, because an absolute one can be too long.
SOCKET = "mariadb.sock"


def install(data: Path, setup: str, *options: str, environment: Mapping[str, str] | None = None) -> list[str]:
    """Creates the data directory with `options`, and returns the server's command, which runs `setup` at each start."""
    # Servers in different PID namespaces would choose the same names for their temporary files.
    common = ["--no-defaults", f"--datadir={data}", f"--tmpdir={data.parent}"]
    if os.geteuid() == 0:
        common.append("--user=root")
    command = ["mariadb-install-db", *common, "--skip-test-db", *options]
    done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=600)
    require(done.returncode == 0, f"mariadb-install-db failed:\n{(done.stdout + done.stderr).decode()}")

    script = data.with_suffix(".sql")
    script.write_text(setup)
    return ["mariadbd", *common, f"--socket={SOCKET}", f"--init-file={script}"]
