#!/usr/bin/python3 -I
"""Applies kolla's config.json as root, and prints the command that it names.

The format is described at https://docs.openstack.org/kolla/latest/admin/kolla_api.html. With `--check`, nothing is
changed, and the exit code is 1 if a copied file differs from its source.

The container's user can run this at any time, and can put symbolic links into its own directories meanwhile. So no
change follows a link, in any part of a path.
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
    sources = sorted(glob.glob(os.path.join("/", entry["source"])))
    if not sources and not entry.get("optional"):
        raise FileNotFoundError(f"{entry['source']} does not exist, and is not optional")
    for source in map(Path, sources):
        yield source, Path("/", entry["dest"], source.name if entry["dest"].endswith("/") else "")


def enter_parent(path: Path, create: bool = False) -> Path:
    """Changes to the directory of `path`, and returns the name in it. Fails if the way there has a symbolic link."""
    os.chdir("/")
    for name in path.parent.parts:
        if create and not os.path.lexists(name):
            os.mkdir(name)
        directory = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        os.fchdir(directory)
        os.close(directory)
    return Path(path.name)


def set_properties(path: Path, owner: tuple[int, int], mode: int | None) -> None:
    descriptor = os.open(enter_parent(path), os.O_PATH | os.O_NOFOLLOW)
    opened, kind = Path(f"/proc/self/fd/{descriptor}"), os.fstat(descriptor).st_mode
    if not stat.S_ISLNK(kind):
        os.chown(opened, *owner)
        if mode is not None:
            # A directory that can be read must also be searchable.
            opened.chmod(mode | (mode & 0o444) >> 2 if stat.S_ISDIR(kind) else mode)
    os.close(descriptor)


def copy(source: Path, destination: Path, entry: Entry) -> None:
    name = enter_parent(destination, create=True)
    if name.is_symlink() or name.is_file():
        name.unlink()
    elif name.is_dir() and not (source.is_dir() and entry.get("merge")):
        shutil.rmtree(name)
    if source.is_dir():
        name.mkdir(exist_ok=True)
        for child in source.iterdir():
            copy(child, destination / child.name, entry)
    else:
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(source.read_bytes())
    if entry.get("preserve_properties"):
        status = source.stat()
        set_properties(destination, (status.st_uid, status.st_gid), stat.S_IMODE(status.st_mode))
    else:
        set_properties(destination, look_up(entry["owner"]), int(entry["perm"], 8))


def set_permissions(entry: Entry) -> None:
    owner, mode = look_up(entry["owner"]), int(entry["perm"], 8) if "perm" in entry else None
    for top in map(Path, glob.glob(os.path.join("/", entry["path"]))):
        for path in walk(top) if entry.get("recurse") else [top]:
            if not any(re.search(pattern, str(path)) for pattern in entry.get("exclude", [])):
                set_properties(path, owner, mode)


def is_current(source: Path, destination: Path) -> bool:
    if source.is_dir():
        return all(is_current(child, destination / child.name) for child in source.iterdir())
    return destination.is_file() and filecmp.cmp(source, destination, shallow=False)


def require_protected(path: Path) -> None:
    """Fails if the user who called sudo could change `path`, and so choose what root does."""
    user, group = (int(os.environ.get(name, "0")) for name in ("SUDO_UID", "SUDO_GID"))
    status = path.stat()
    write_bits = stat.S_IWOTH | (stat.S_IWGRP if status.st_gid == group else 0)
    if user and (status.st_uid == user or status.st_mode & write_bits) and not os.statvfs(path).f_flag & os.ST_RDONLY:
        raise PermissionError(f"the container's user can change {path}; mount it read-only")


def main() -> None:
    os.umask(0o022)
    for path in walk(CONFIG.parent):
        require_protected(path)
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
