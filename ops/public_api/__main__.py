"""The command line of the generator. The package's docstring describes its use."""

import argparse
import re
import tomllib
from collections import Counter
from pathlib import Path

from . import lists
from .check import Check, Strength
from .compiler import Compiler
from .inventory import crate_checks
from .output import write_files
from .rustdoc import Api, Crate
from .third_party import public_paths

ROOT = Path(__file__).resolve().parents[2]
RELEASED_DIR = ROOT / "tests" / "released"
WORKSPACE_MANIFEST = ROOT / "Cargo.toml"


def main() -> None:
    """Runs one of the commands."""
    parser = argparse.ArgumentParser(prog="python3 -m public_api", description="`cargo xtask public-api` runs this.")
    parser.add_argument("command", choices=["check", "update", "record"])
    parser.add_argument("files", nargs="+", type=Path, help="the rustdoc JSON of each crate")
    parser.add_argument("--release", help="for `record`: the abbreviated commit of the release")
    parser.add_argument("--artifacts", type=Path, help="for `record`: cargo's JSON messages from checking the crates")
    arguments = parser.parse_args()

    api = Api([Crate(file) for file in sorted(arguments.files)])
    if arguments.command == "check":
        lists.check(api)
    elif arguments.command == "update":
        lists.update(api)
    elif arguments.release and arguments.artifacts:
        _record(api, arguments.release, arguments.artifacts.read_text(encoding="utf-8"))
    else:
        parser.error("`record` needs --release and --artifacts")


def _record(api: Api, release: str, cargo_messages: str) -> None:
    """Generates the checks for one release and prints their coverage."""
    output = RELEASED_DIR / release / "public_api"
    if output.exists():
        raise SystemExit(f"{output} exists, and a recorded release is never regenerated")
    workspace = tomllib.loads(WORKSPACE_MANIFEST.read_text(encoding="utf-8"))["workspace"]
    packages = {package.replace("-", "_"): package for package in workspace["dependencies"]}
    compiler = Compiler(api, cargo_messages, set(packages))

    paths = public_paths(api.third_party_definitions(), compiler) | api.preferred_paths
    checks_by_crate = {crate.name: crate_checks(api, crate, paths) for crate in api.crates}
    checks = [check for crate in checks_by_crate.values() for check in crate]
    compiler.select(checks)
    write_files(output, release, checks_by_crate)

    _print_coverage(checks_by_crate)
    code = "\n".join(check.candidates[0].code for check in checks if check.candidates)
    roots = set(re.findall(r"(?<![\w:])(\w+)::", code))
    print("\nDependencies:", " ".join(sorted(package for name, package in packages.items() if name in roots)))


def _print_coverage(checks_by_crate: dict[str, list[Check]]) -> None:
    counts: Counter[tuple[str, Strength]] = Counter()
    for crate, checks in checks_by_crate.items():
        for check in checks:
            if check.is_optional and not check.candidates:
                continue
            counts.update([(check.category, check.strength), ("total", check.strength)])
            if check.reason:
                note = "not Send or not const" if check.strength is Strength.FULL else check.strength.value
                print(f"{note}: {crate}::{check.label}: {check.reason}")
    print(f"\n{'':26}" + "".join(f"{strength.value:>19}" for strength in Strength))
    for category in sorted({category for category, _ in counts}, key=lambda name: (name == "total", name.lower())):
        print(f"{category:26}" + "".join(f"{counts[category, strength]:>19}" for strength in Strength))


if __name__ == "__main__":
    main()
