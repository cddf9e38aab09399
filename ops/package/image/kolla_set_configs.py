#!/usr/bin/python3 -I
"""Applies kolla's config.json as root, and prints the command that it names.

The format is described at https://docs.openstack.org/kolla/latest/admin/kolla_api.html. With `--check`, nothing is
changed, and the exit code is 1 if the command, the set of files, or a file's content, owner or mode differs.

The container's user can run this at any time, and can put symbolic links into its own directories meanwhile. So no
change follows a link, in any part of a path.
"""

import contextlib
import filecmp
import glob
import grp
import json
import os
import pwd
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

CONFIG = Path("/var/lib/kolla/config_files/config.json")
# Exists once the files have been copied into this container, and holds the command.
MARKER = Path("/configured")
# Lists the paths of the copied files.
COPIED = Path("/etc/kolla/copied.json")
# Keeps the files that copies have replaced.
ORIGINALS = Path("/etc/kolla/defaults")
# Kolla supplies CA certificates by copying them to the first directory, or else in the second.
COPIED_CAS = Path("/var/lib/kolla/share/ca-certificates")
MOUNTED_CAS = CONFIG.parent / "ca-certificates"
TRUSTED_CAS = Path("/usr/local/share/ca-certificates")
# The image's user has the ID of kolla's "glance". The account of that name has OpenStack-Helm's ID.
ALIASES = {"glance": "glimpse"}
# Kolla expects Glance's image to create this directory, in a volume that the image's user cannot write to.
# Fluentd could not read a log file that the node had created.
GLANCE_LOGS = {
    "directories": [{"path": "/var/log/kolla/glance", "owner": "glance", "perm": "0755"}],
    "files": [{"path": "/var/log/kolla/glance/glance-api.log", "owner": "glance", "perm": "0644"}],
}

Entry = dict[str, Any]


def look_up(owner: str) -> tuple[int, int]:
    user, _, group = (ALIASES.get(name, name) for name in owner.partition(":"))
    return pwd.getpwnam(user).pw_uid, grp.getgrnam(group or user).gr_gid


def walk(path: Path) -> Iterator[Path]:
    """Yields `path` and everything below it, parents first, without following symbolic links."""
    yield path
    if path.is_dir() and not path.is_symlink():
        with contextlib.suppress(FileNotFoundError):
            for child in sorted(path.iterdir()):
                yield from walk(child)


def find_copies(entry: Entry) -> Iterator[tuple[Path, Path]]:
    """Yields each source that an entry of `config_files` matches, with its destination."""
    sources = sorted(glob.glob(os.path.join("/", entry["source"])))
    if not sources and not entry.get("optional"):
        raise FileNotFoundError(f"{entry['source']} does not exist, and is not optional")
    for source in map(Path, sources):
        yield source, Path("/", entry["dest"], source.name if entry["dest"].endswith("/") else "")


def files_below(source: Path) -> Iterator[Path]:
    """Yields the files that copying `source` reads."""
    if source.is_dir():
        for child in sorted(source.iterdir()):
            yield from files_below(child)
    else:
        yield source


def find_files(entries: list[Entry]) -> dict[Path, tuple[Path, Entry]]:
    """Returns the source and the entry of each file that exists after the entries have been applied in order."""
    files: dict[Path, tuple[Path, Entry]] = {}
    for entry in entries:
        # A source may be missing until an earlier entry has been applied.
        for source, destination in find_copies(entry | {"optional": True}):
            if not entry.get("merge"):
                files = {path: origin for path, origin in files.items() if not path.is_relative_to(destination)}
            files |= {destination / file.relative_to(source): (file, entry) for file in files_below(source)}
    return files


def ca_entries(entries: list[Entry]) -> Iterator[Entry]:
    """Yields entries that add kolla's CA certificates to those of the system."""
    copied = {path.name: source for path, (source, _) in find_files(entries).items() if path.parent == COPIED_CAS}
    for name, source in (copied or {path.name: path for path in MOUNTED_CAS.glob("*")}).items():
        destination = f"{TRUSTED_CAS}/kolla-customca-{name}"
        yield {"source": glob.escape(str(source)), "dest": destination, "owner": "root", "perm": "0644"}


def properties_of(status: os.stat_result) -> tuple[tuple[int, int], int]:
    return (status.st_uid, status.st_gid), stat.S_IMODE(status.st_mode)


def wanted_properties(source: Path, entry: Entry) -> tuple[tuple[int, int], int]:
    if entry.get("preserve_properties"):
        return properties_of(source.stat())
    return look_up(entry["owner"]), int(entry["perm"], 8)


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
    set_properties(destination, *wanted_properties(source, entry))


def save_original(path: Path) -> None:
    """Saves the regular file at `path`, if there is one."""
    try:
        descriptor = os.open(enter_parent(path), os.O_PATH | os.O_NOFOLLOW)
    except (FileNotFoundError, NotADirectoryError):
        return
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        copy(Path(f"/proc/self/fd/{descriptor}"), ORIGINALS / path.relative_to("/"), {"preserve_properties": True})
    os.close(descriptor)


def undo_copy(path: Path) -> None:
    saved = ORIGINALS / path.relative_to("/")
    if saved.is_file():
        copy(saved, path, {"preserve_properties": True})
    else:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            enter_parent(path).unlink()


def set_permissions(entry: Entry) -> None:
    owner, mode = look_up(entry["owner"]), int(entry["perm"], 8) if "perm" in entry else None
    for top in map(Path, glob.glob(os.path.join("/", entry["path"]))):
        for path in walk(top) if entry.get("recurse") else [top]:
            if not any(re.search(pattern, str(path)) for pattern in entry.get("exclude", [])):
                # A running service may share the directory, and delete a file at any time.
                with contextlib.suppress(FileNotFoundError):
                    set_properties(path, owner, mode)


def copied_files() -> set[Path]:
    return set(map(Path, json.loads(COPIED.read_text()))) if COPIED.exists() else set()


def copy_files(entries: list[Entry]) -> None:
    """Applies the entries, and undoes earlier copies that they do not make again."""
    before = copied_files()
    after = set(find_files(entries))
    ORIGINALS.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in before - after:
        undo_copy(path)
    for path in after - before:
        save_original(path)
    # Record the files first, so that the start after a failed one does not take a copy for an original.
    pending = COPIED.with_suffix(".new")
    pending.write_text(json.dumps(sorted(map(str, after))))
    pending.replace(COPIED)
    try:
        for entry in entries:
            for source, destination in find_copies(entry):
                copy(source, destination, entry)
    finally:
        if any(path.is_relative_to(TRUSTED_CAS) for path in before | after):
            update = ["/usr/sbin/update-ca-certificates", "--fresh"]
            subprocess.run(update, cwd="/", stdout=subprocess.DEVNULL, check=True)


def check(command: str, entries: list[Entry]) -> None:
    if not MARKER.exists() or MARKER.read_text() != command:
        sys.exit("the command differs from the one that was started")
    for entry in entries:
        list(find_copies(entry))  # Fails if a required source is missing.
    files = find_files(entries)
    if dropped := copied_files() - set(files):
        sys.exit(f"{min(dropped)} was copied, but has no source")
    for destination, (source, entry) in files.items():
        if not destination.is_file() or not filecmp.cmp(source, destination, shallow=False):
            sys.exit(f"{destination} differs from {source}")
        if properties_of(destination.stat()) != wanted_properties(source, entry):
            sys.exit(f"{destination} has another owner or mode than its entry")


def create_paths(config: dict[str, Any]) -> None:
    """Creates the missing `directories` and `files`."""
    for section in ("directories", "files"):
        for entry in config.get(section, []):
            name = enter_parent(Path("/", entry["path"]), create=True)
            with contextlib.suppress(FileExistsError):
                if section == "directories":
                    name.mkdir()
                else:
                    name.touch(exist_ok=False)
            set_permissions(entry)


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
    command = config["command"]
    if sys.argv[1:] == ["--check"]:
        check(command, [*entries, *ca_entries(entries)])
        return
    strategy = os.environ.get("KOLLA_CONFIG_STRATEGY")
    if strategy not in ("COPY_ONCE", "COPY_ALWAYS"):
        sys.exit("KOLLA_CONFIG_STRATEGY must be COPY_ONCE or COPY_ALWAYS")
    if strategy == "COPY_ALWAYS" or not MARKER.exists():
        if command.partition(" ")[0] in ("uwsgi", "glance-api"):
            create_paths(GLANCE_LOGS)
        create_paths(config)
        copy_files([*entries, *ca_entries(entries)])
        for entry in config.get("permissions", []):
            set_permissions(entry)
        MARKER.write_text(command)
    print(MARKER.read_text())


if __name__ == "__main__":
    try:
        main()
    except KeyError as error:
        sys.exit(f"cannot apply {CONFIG}: missing key, user or group: {error}")
    except (OSError, ValueError, TypeError, AttributeError, re.error, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot apply {CONFIG}: {error}")
