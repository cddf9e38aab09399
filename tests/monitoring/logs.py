"""Logs to a private systemd-journald, and to files that fill their disk or are rotated."""

import json
import re
import signal
import subprocess
import uuid
from pathlib import Path
from typing import Any

from lab import Lab, fill, mount_tmpfs, until
from rig.web import request

HOST = "127.0.0.1"
API = f"http://{HOST}:9292"


def dropped_lines() -> int:
    metrics = request(f"http://{HOST}:9295/metrics").decode()
    return int(re.findall(r"^log_dropped_lines_total (\d+)", metrics, re.MULTILINE)[0])


def start_node(lab: Lab, keys: str) -> None:
    lab.configure("node", HOST, keys)
    lab.serve("node")
    lab.wait_until_ready(HOST)


def start_journald(lab: Lab) -> None:
    """Hides the host's journal, its sockets and the kernel's log from this mount namespace, and starts another."""
    for directory in ("/run", "/var/log", "/etc/systemd"):
        mount_tmpfs(Path(directory), "64m")
    Path("/etc/systemd/journald.conf").write_text("[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\n")
    machine_id = lab.write("machine-id", uuid.uuid4().hex + "\n")
    for source, target in ((machine_id, "/etc/machine-id"), ("/dev/null", "/dev/kmsg")):
        subprocess.run(["mount", "--bind", source, target], check=True)
    lab.spawn("journald", "/lib/systemd/systemd-journald")
    until("journald has started", lambda: read_journal("SYSLOG_IDENTIFIER=systemd-journald"))


def read_journal(*matches: str) -> list[dict[str, Any]]:
    output = subprocess.run(["journalctl", "--quiet", "--output=json", *matches], capture_output=True).stdout
    return [json.loads(line) for line in output.splitlines()]


def log_to_journal(lab: Lab) -> None:
    start_journald(lab)
    start_node(lab, "log.journal = true")
    request(f"{API}/v2/images")
    entry = until("the journal has the request", lambda: read_journal("GLIMPSE_HTTP_ROUTE=/v2/images"))[0]
    assert (entry["PRIORITY"], entry["SYSLOG_IDENTIFIER"], entry["GLIMPSE_HTTP_STATUS"]) == ("6", "glimpse", "200")
    assert entry["MESSAGE"].startswith("request ") and entry["_PID"] == str(lab.processes["node"].pid), entry

    lab.write("node.toml", "not TOML")
    lab.processes["node"].send_signal(signal.SIGHUP)
    errors = until("the journal has an error", lambda: read_journal("--priority=err", "--identifier=glimpse"))
    assert errors[0]["MESSAGE"].startswith("cannot reload the configuration"), errors
    assert not lab.log_records("node"), "the node also logs to standard error"


def fill_log_disk(lab: Lab) -> None:
    log, filler = lab.directory / "logs/glimpse.log", lab.directory / "logs/filler"
    mount_tmpfs(log.parent, "1m")
    start_node(lab, f'log.file = "{log}"')
    fill(filler)
    until("lines are dropped", lambda: request(f"{API}/v2/images") and dropped_lines() > 3)
    assert lab.log("node").read_text().count(f"log.file ({log}): No space left on device") == 1

    filler.unlink()
    request(f"{API}/v2/schemas/image")
    lines = until("the log continues", lambda: re.findall(r".*/v2/schemas.*\n", log.read_text()))
    assert json.loads(lines[0])["http.status"] == 200


def rotate_mount_log(lab: Lab) -> None:
    start_node(lab, "")
    log, view = lab.directory / "rotated.log", lab.directory / "view"
    view.mkdir()
    config = lab.write("mount.toml", f'log.file = "{log}"')
    lab.spawn("mount", lab.binary, "mount", view, "--endpoint", API, "--config", config)
    until("the images are mounted", (view / "by-id").exists)
    log.rename(log.with_suffix(".1"))
    # A rule for logrotate may still send this signal, which must not end the mount.
    lab.processes["mount"].send_signal(signal.SIGHUP)
    lab.processes["mount"].terminate()
    until("the mount logs to the new file", lambda: "unmounted" in log.read_text())
