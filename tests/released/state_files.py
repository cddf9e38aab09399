"""Reads and changes the TOML files of a data directory, whose first line is a checksum of the rest."""

import re
import zlib
from pathlib import Path

from results import StepError

OTHER_BOOT_ID = "00000000-0000-4000-8000-000000000000"


def current_boot_id():
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def current_uptime():
    return float(Path("/proc/uptime").read_text().split()[0])


def substitute(file, pattern, replacement):
    text, count = re.subn(pattern, replacement, file.read_text().partition("\n")[2], flags=re.MULTILINE)
    if not count:
        raise StepError(f"{file} has nothing that matches {pattern}")
    file.write_text(f"# crc32 {zlib.crc32(text.encode()):08x}\n{text}")


def set_boot(clock_file, boot_id, uptime):
    """Makes a file `CLOCK` look as if it had been saved during that boot, `uptime` seconds after its start."""
    substitute(clock_file, r"^boot_id = .*\nseconds = .*$", f'boot_id = "{boot_id}"\nseconds = {float(uptime)}')
