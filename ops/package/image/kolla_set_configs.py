#!/usr/bin/python3 -I
"""Applies kolla's config.json as root, and prints the command that it names.

The format is described at https://docs.openstack.org/kolla/latest/admin/kolla_api.html. With `--check`, nothing is
changed, and the exit code is 1 if a copied file differs from its source.
"""

import filecmp
import glob
import grp
import json
import os
import pwd
import re
import shutil
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

CONFIG = Path("/var/lib/kolla/config_files/config.json")
# Exists once the files have been copied into this container.
MARKER = Path("/configured")

Entry = dict[str, Any]


def look_up(owner: str) -> tuple[int, int]:
    user, _, group = owner.partition(":")
    return pwd.getpwnam(user).pw_uid, grp.getgrnam(group or user).gr_gid


def walk(path: Path) -> Iterator[Path]:
    """Yields `path` and everything below it, parents first, without following symbolic links."""
    yield path
    if path.is_dir() and not path.is_symlink():
        for child in sorted(path.iterdir()):
            yield from walk(child)


def find_copies(entry: Entry) -> Iterator[tuple[Path, Path]]:
    """Yields each source that an entry of `config_files` matches, with its destination."""
    sources = sorted(glob.glob(entry["source"]))
    if not sources and not entry.get("optional"):
        raise FileNotFoundError(f"{entry['source']} does not exist, and is not optional")
    for source in map(Path, sources):
        yield source, Path(entry["dest"], source.name if entry["dest"].endswith("/") else "")


def set_properties(path: Path, owner: tuple[int, int], mode: int | None) -> None:
    # The container's user can create links in its volumes, and must not gain their targets.
    os.chown(path, *owner, follow_symlinks=False)
    if mode is not None and not path.is_symlink():
        # A directory that can be read must also be searchable.
        path.chmod(mode | (mode & 0o444) >> 2 if path.is_dir() else mode)


def copy(source: Path, destination: Path, entry: Entry) -> None:
    if destination.is_symlink() or destination.is_file():
        destination.unlink()
    elif destination.is_dir() and not (source.is_dir() and entry.get("merge")):
        shutil.rmtree(destination)
    if source.is_dir():
        destination.mkdir(parents=True, exist_ok=True)
        for child in source.iterdir():
            copy(child, destination / child.name, entry)
    else:
        destination.parent.mkdir(parents=True, exist_ok=True)
        destination.touch(0o600, exist_ok=False)
        shutil.copyfile(source, destination)
    if entry.get("preserve_properties"):
        status = source.stat()
        set_properties(destination, (status.st_uid, status.st_gid), stat.S_IMODE(status.st_mode))
    else:
        set_properties(destination, look_up(entry["owner"]), int(entry["perm"], 8))


def set_permissions(entry: Entry) -> None:
    owner, mode = look_up(entry["owner"]), int(entry["perm"], 8) if "perm" in entry else None
    for top in map(Path, glob.glob(entry["path"])):
        for path in walk(top) if entry.get("recurse") else [top]:
            if not any(re.search(pattern, str(path)) for pattern in entry.get("exclude", [])):
                set_properties(path, owner, mode)


def is_current(source: Path, destination: Path) -> bool:
    if source.is_dir():
        return all(is_current(child, destination / child.name) for child in source.iterdir())
    return destination.is_file() and filecmp.cmp(source, destination, shallow=False)


def main() -> None:
    os.umask(0o022)
    config = json.loads(CONFIG.read_text())
    entries = config.get("config_files", [])
    if sys.argv[1:] == ["--check"]:
        for source, destination in (pair for entry in entries for pair in find_copies(entry)):
            if not is_current(source, destination):
                sys.exit(f"{destination} differs from {source}")
        return
    command, strategy = config["command"], os.environ.get("KOLLA_CONFIG_STRATEGY")
    if strategy not in ("COPY_ONCE", "COPY_ALWAYS"):
        sys.exit("KOLLA_CONFIG_STRATEGY must be COPY_ONCE or COPY_ALWAYS")
    if strategy == "COPY_ALWAYS" or not MARKER.exists():
        for entry in entries:
            for source, destination in find_copies(entry):
                copy(source, destination, entry)
        for entry in config.get("permissions", []):
            set_permissions(entry)
        MARKER.touch()
    print(command)


if __name__ == "__main__":
    try:
        main()
    except KeyError as error:
        sys.exit(f"cannot apply {CONFIG}: missing key, user or group: {error}")
    except (OSError, ValueError, TypeError, AttributeError, re.error) as error:
        sys.exit(f"cannot apply {CONFIG}: {error}")
