"""Finds the release folders, and reads and writes their recorded files."""

import json
import subprocess
from pathlib import Path

from results import StepError
from state_files import OTHER_BOOT_ID, set_boot

HERE = Path(__file__).resolve().parent
# Folders with these prefixes hold caches and the rig, not releases.
OTHER_FOLDERS = (".", "_", "rig")


def all_releases():
    folders = [path for path in HERE.iterdir() if path.is_dir() and not path.name.startswith(OTHER_FOLDERS)]
    return [Release(folder.name) for folder in sorted(folders)]


def run_tar(*arguments):
    done = subprocess.run(["tar", *arguments], capture_output=True, text=True)
    if done.returncode:
        raise StepError(f"tar failed: {' '.join(done.stderr.split())}")


class Release:
    def __init__(self, name):
        self.name = name
        self.folder = HERE / name
        # Stored records contain absolute paths, so fixtures are always unpacked here, whatever TMPDIR is.
        self.work_dir = Path("/tmp") / f"glimpse-released-{name}"

    def load(self, name):
        entries = json.loads((self.folder / name).read_text(encoding="utf-8"))
        if not entries:
            raise StepError(f"{name} has no entries")
        return entries

    def save(self, name, entries):
        """Writes a JSON object with one line per key, so that a diff shows which entry changed."""

        def encode(value):
            return json.dumps(value, ensure_ascii=False, sort_keys=True)

        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        lines = ",\n".join(f"{encode(key)}: {encode(value)}" for key, value in entries.items())
        path.write_text("{\n" + lines + "\n}\n", encoding="utf-8")

    def pack(self, fixture, *members):
        """Archives `members` of the work directory; the default is the folder named like the fixture."""
        archive = self.folder / "fixtures" / f"{fixture}.tar.xz"
        archive.parent.mkdir(exist_ok=True)
        members = members or [fixture]
        # A fixture must not name a boot of this machine, or its node would keep another time here than elsewhere.
        for member in members:
            for clock_file in (self.work_dir / member).rglob("CLOCK"):
                set_boot(clock_file, OTHER_BOOT_ID, 1)

        layout = ["--sparse", "--format=posix", "--pax-option=delete=atime,delete=ctime", "--sort=name"]
        owner = ["--owner=0", "--group=0", "--numeric-owner"]
        run_tar(*layout, *owner, "-cJf", archive, "-C", self.work_dir, *members)

    def unpack(self, fixture):
        run_tar("--no-same-owner", "-xJf", self.folder / "fixtures" / f"{fixture}.tar.xz", "-C", self.work_dir)


# The only release whose interface and behaviour are checked.
LAST_RELEASE = Release("3c8431c5")
