"""Asks rustc which candidates compile against the release."""

import json
import subprocess
import tempfile
from pathlib import Path

from .check import NAME_PLACEHOLDER, Check
from .output import ATTRIBUTES
from .rustdoc import Api

# The functions that checks call. `tests/released/lib.rs` has them too.
SUPPORT_FUNCTIONS = """\
const fn any<T>() -> T { panic!() }
fn send<T: Send>(value: T) -> T { value }
"""


class Compiler:
    """Type-checks lines of Rust against the `.rmeta` files of a release."""

    def __init__(self, api: Api, cargo_messages: str, allowed_crates: set[str]) -> None:
        """`cargo_messages` is the output of `cargo check --message-format=json` for the release's crates."""
        messages = [json.loads(line) for line in cargo_messages.splitlines()]
        built = {
            Path(file): message["target"]["name"]
            for message in messages
            if message["reason"] == "compiler-artifact"
            for file in message["filenames"]
        }
        self.externs = {name: file for file, name in built.items() if name in api.exports and file.suffix == ".rmeta"}
        self.deps_dir = self.externs[api.crates[0].name].parent
        # A dependency may have been built in several versions. The JSON records the file that the release uses.
        for crate in api.crates:
            for name, file in crate.dependencies:
                if name in allowed_crates and (self.deps_dir / file.name).exists():
                    self.externs.setdefault(name, self.deps_dir / file.name)

    def select(self, checks: list[Check]) -> None:
        """Drops candidates until the first candidate of every check compiles."""
        # rustc skips its later passes after some errors, so only a run without errors proves anything.
        while True:
            remaining = [check for check in checks if check.candidates]
            lines = [c.candidates[0].code.replace(NAME_PLACEHOLDER, f"check{i}") for i, c in enumerate(remaining)]
            errors = self._errors(lines)
            if not errors:
                return
            for index, message in errors.items():
                remaining[index].reject(message)

    def _errors(self, lines: list[str]) -> dict[int, str]:
        """Returns the first error of each line that has one, by the line's index."""
        # Importing the crates up front makes a crate that fails to load fatal, instead of weakening every check.
        header = [*(ATTRIBUTES + SUPPORT_FUNCTIONS).splitlines(), *(f"use {name} as _;" for name in self.externs)]
        with tempfile.TemporaryDirectory() as directory:
            source = Path(directory, "probe.rs")
            source.write_text("\n".join(header + lines), encoding="utf-8")
            command = ["rustc", "--edition=2024", "--crate-type=lib", "--emit=metadata", "--error-format=json"]
            command += ["--cap-lints=allow", f"--out-dir={directory}", f"-Ldependency={self.deps_dir}", str(source)]
            command += [f"--extern={name}={file}" for name, file in self.externs.items()]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
        errors: dict[int, str] = {}
        for diagnostic in (json.loads(line) for line in result.stderr.splitlines() if line.startswith("{")):
            for span in diagnostic["spans"] if diagnostic["level"] == "error" else []:
                if span["is_primary"] and span["file_name"] == str(source):
                    if span["line_start"] <= len(header):
                        raise SystemExit(diagnostic["rendered"])
                    errors.setdefault(span["line_start"] - len(header) - 1, diagnostic["message"])
        if result.returncode != 0 and not errors:
            raise SystemExit(f"rustc failed without blaming a check:\n{result.stderr}")
        return errors
