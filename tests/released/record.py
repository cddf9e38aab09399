"""Creates the folder of a new release: its configuration, fixtures, expected responses and inventory."""

import argparse
import re
import shutil
import sys

from check_surface import COLLECTORS
from inventory import Inventory
from record_data import record_fixtures
from releases import HERE, LAST_RELEASE, OTHER_FOLDERS, Release
from results import StepError
from sandbox import open_sandbox

EXAMPLE_CONFIG = HERE / "all_keys.toml"
INVENTORY_RUNS = 3


def collect_items(binary, release, file):
    inventory = Inventory()
    for collect in COLLECTORS[file]:
        with open_sandbox(binary, release) as sandbox:
            collect(sandbox, inventory)
    return inventory.items


def record_inventory(binary, release, file):
    """Records the facts that all runs agree on, because some fields are present only at some moments."""
    runs = [collect_items(binary, release, file) for _ in range(INVENTORY_RUNS)]
    if any(run.keys() != runs[0].keys() for run in runs):
        raise StepError(f"the runs found different items for {file}")
    stable = {}
    for name in runs[0]:
        facts = [run[name] for run in runs]
        stable[name] = sorted(set.intersection(*facts))
        if unstable := set.union(*facts).difference(stable[name]):
            print(f"{name}: not recorded, because only some runs had them: {sorted(unstable)}")
    release.save(file, stable)


def record(binary, release):
    shutil.copytree(LAST_RELEASE.folder / "config", release.folder / "config")
    shutil.copyfile(EXAMPLE_CONFIG, release.folder / "config/example.toml")
    record_fixtures(binary, release)
    for file in COLLECTORS:
        record_inventory(binary, release, file)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", help="the glimpse binary of the release")
    parser.add_argument("release", metavar="RELEASE", help="the name of the new folder, such as the short commit id")
    arguments = parser.parse_args()
    if not re.fullmatch(r"[A-Za-z0-9._-]+", arguments.release) or arguments.release.startswith(OTHER_FOLDERS):
        parser.error(f"{arguments.release!r} is not a valid release name")
    release = Release(arguments.release)
    if release.folder.exists():
        parser.error(f"{release.folder} exists, and a recorded release is never regenerated")
    release.folder.mkdir()
    try:
        record(arguments.binary, release)
    except BaseException as error:
        shutil.rmtree(release.folder)
        if isinstance(error, StepError):
            return f"Cannot record {release.name}: {error}"
        raise
    print(f"Recorded {release.folder}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
