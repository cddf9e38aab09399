"""The command line of the generator. The package's docstring describes its use."""

import argparse
import re
import tomllib
from collections import Counter
from pathlib import Path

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
    """Generates the checks for one release and prints their coverage."""
    parser = argparse.ArgumentParser(prog="python3 -m public_api", description="Generates the public API checks.")
    parser.add_argument("--release", required=True, help="the abbreviated commit of the release")
    parser.add_argument("--target-dir", required=True, type=Path, help="has the release's doc/*.json and debug/deps")
    parser.add_argument("--output", type=Path, help="default: tests/released/RELEASE/public_api")
    arguments = parser.parse_args()

    files = sorted(arguments.target_dir.glob("doc/*.json"))
    if not files:
        raise SystemExit(f"{arguments.target_dir / 'doc'} has no rustdoc JSON")
    api = Api([Crate(file) for file in files])
    workspace = tomllib.loads(WORKSPACE_MANIFEST.read_text(encoding="utf-8"))["workspace"]
    packages = {package.replace("-", "_"): package for package in workspace["dependencies"]}
    compiler = Compiler(api, arguments.target_dir / "debug" / "deps", set(packages))

    paths = public_paths(api.third_party_definitions(), compiler) | api.preferred_paths
    checks_by_crate = {crate.name: crate_checks(api, crate, paths) for crate in api.crates}
    checks = [check for crate in checks_by_crate.values() for check in crate]
    compiler.select(checks)
    write_files(arguments.output or RELEASED_DIR / arguments.release / "public_api", arguments.release, checks_by_crate)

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
