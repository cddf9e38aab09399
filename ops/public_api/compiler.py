"""Asks rustc which candidates compile against the release."""

import json
import subprocess
import tempfile
from pathlib import Path

from .check import NAME_PLACEHOLDER, Check
from .output import ATTRIBUTES, SUPPORT_FUNCTIONS
from .rustdoc import Api


class Compiler:
    """Type-checks lines of Rust against the `.rmeta` files of a release."""

    def __init__(self, api: Api, deps_dir: Path, allowed_crates: set[str]) -> None:
        self.deps_dir = deps_dir
        # A crate may have been built in several versions. The JSON records the file that the release uses.
        self.externs: dict[str, Path] = {}
        for crate in api.crates:
            for name, file in crate.dependencies:
                if name in allowed_crates and (deps_dir / file.name).exists():
                    self.externs.setdefault(name, deps_dir / file.name)
        for crate in api.crates:
            if crate.name not in self.externs:
                files = list(deps_dir.glob(f"lib{crate.name}-*.rmeta"))
                if len(files) != 1:
                    raise SystemExit(f"expected one .rmeta file for {crate.name} in {deps_dir}, found {len(files)}")
                self.externs[crate.name] = files[0]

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
