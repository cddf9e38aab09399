#!/usr/bin/env python3
"""Measures the CPU time of a compute host's edge on an unlimited link: for a fill, and on both ends of sharing.

bench/README.md explains the rows. It needs root, /dev/fuse, b3sum, curl, nginx, openssl and qemu-img. It exits with 1
if a row misses its goal.
"""

import argparse
import filecmp
import hashlib
import json
import os
import resource
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from rig import waiting
from rig.nodes import to_toml
from rig.ports import free_address
from rig.processes import spawn

MIB = 1 << 20
TIMEOUT_SECONDS = 120
CURL = ["curl", "--disable", "--silent", "--show-error", "--fail", "--insecure", "--noproxy", "*"]

until = partial(waiting.until, seconds=TIMEOUT_SECONDS, interval=0.05)


def run(*words: object) -> str:
    command = [str(word) for word in words]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_SECONDS).stdout


def command_seconds(*words: object) -> float:
    """Runs a command, and returns its CPU time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run(*words)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def process_seconds(pid: int) -> float:
    """Returns the CPU time of a running process, with that of its threads that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def responds(url: str) -> bool:
    return subprocess.run([*CURL, "--head", "--no-fail", url], capture_output=True).returncode == 0


@dataclass(frozen=True)
class Host:
    """An edge with its mount."""

    pid: int
    admin: str
    entry: Path

    def fill(self, disk: Path) -> float:
        """Opens the image as a guest does, and returns the edge's CPU time until it has the whole backing file."""
        before = process_seconds(self.pid)
        with self.entry.open("rb") as guest:
            guest.read(512)
            until("the whole image", lambda: not self.entry.is_symlink())
        seconds = process_seconds(self.pid) - before
        if not filecmp.cmp(self.entry, disk, shallow=False):
            sys.exit(f"wrong data in {self.entry}")
        return seconds

    def metric(self, name: str) -> float:
        lines = run(*CURL, f"http://{self.admin}/metrics").splitlines()
        return next(float(line.split()[-1]) for line in lines if line.split()[0].endswith(name))


class Servers(ExitStack):
    """The processes of one measurement. They end with the `with` block."""

    def __init__(self, binary: Path, parent: Path) -> None:
        super().__init__()
        self.binary = binary
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=parent)))

    def start(self, *words: object) -> int:
        process = self.enter_context(spawn([str(word) for word in words], self.directory.parent / "servers.log"))
        self.callback(process.kill)
        return process.pid

    def configure(self, name: str, settings: dict[str, str]) -> Path:
        config = self.directory / f"{name}.toml"
        config.write_text(to_toml({"node.data_dir": f"{self.directory}/{name}-data", **settings}))
        return config

    def start_node(self) -> tuple[int, str]:
        address = free_address()
        settings = {"api.listen": address, "admin.listen": free_address(), "auth.mode": "none"}
        pid = self.start(self.binary, "serve", "--config", self.configure("node", settings))
        until("the node", lambda: responds(f"http://{address}/"))
        return pid, f"http://{address}"

    def start_host(self, name: str, upstream: str, image_id: str) -> Host:
        instances, admin = self.directory / name, free_address()
        (instances / "_base").mkdir(mode=0o755, parents=True)
        settings = {
            "api.listen": free_address(),
            "admin.listen": admin,
            "edge.upstream": upstream,
            "edge.sharing.listen": free_address(),
            "edge.nova.instances_path": str(instances),
            "edge.nova.nova_config": "",
            "edge.nova.completion_delay": "0s",
        }
        config, view = self.configure(name, settings), instances / ".glimpse/view"

        unmount = ["umount", "--lazy", "--no-canonicalize", str(view)]
        self.callback(lambda: subprocess.run(unmount, capture_output=True))
        self.start(self.binary, "mount", "--nova", "--config", config)
        until("the mount", lambda: str(view) in Path("/proc/self/mounts").read_text())
        pid = self.start(self.binary, "serve", "--config", config)
        entry = instances / "_base" / hashlib.sha1(image_id.encode()).hexdigest()
        until("the link in _base", entry.is_symlink)
        return Host(pid, admin, entry)

    def start_nginx(self, root: Path) -> tuple[int, str]:
        address, here = free_address(), self.directory
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{here}/key.pem"]
        certificate = ["openssl", "req", "-x509", *key, "-subj", "/CN=localhost", "-out", f"{here}/cert.pem"]
        subprocess.run(certificate, capture_output=True, check=True)
        (here / "nginx.conf").write_text(
            f"daemon off; master_process off; pid {here}/nginx.pid; events {{}}\n"
            f"http {{ access_log off; server {{ listen {address} ssl; root {root}; ssl_protocols TLSv1.3;\n"
            f"ssl_certificate {here}/cert.pem; ssl_certificate_key {here}/key.pem; }} }}\n"
        )
        pid = self.start("nginx", "-e", "stderr", "-c", here / "nginx.conf")
        until("nginx", lambda: responds(f"https://{address}/"))
        return pid, f"https://{address}"


def create_disk(disk: Path, mib: int) -> None:
    """Writes the first files of /usr, which compress as those of a guest do, after an empty mebibyte."""
    archive = ["tar", "--create", "--directory=/usr", "."]
    with subprocess.Popen(archive, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as tar:
        assert tar.stdout
        disk.write_bytes(bytes(MIB) + tar.stdout.read((mib - 1) * MIB))
        tar.kill()


def publish(node: str, file: Path) -> str:
    record = json.dumps({"disk_format": file.suffix[1:], "container_format": "bare", "visibility": "public"})
    created = run(*CURL, f"{node}/v2/images", "-H", "Content-Type: application/json", "-d", record)
    image_id: str = json.loads(created)["id"]
    run(*CURL, f"{node}/v2/images/{image_id}/file", "-H", "Content-Type: application/octet-stream", "-T", file)
    return image_id


def measure(servers: Servers, file: Path, disk: Path) -> bool:
    """Prints the rows of one image. Returns true if all meet their goals."""
    _, node = servers.start_node()
    image_id = publish(node, file)
    first = servers.start_host("first", node, image_id)
    fill = first.fill(disk)
    convert = ["qemu-img", "convert", "-f", file.suffix[1:], "-O", "raw", file, servers.directory / "converted"]
    tools = command_seconds("b3sum", file) + command_seconds(*convert)

    second = servers.start_host("second", node, image_id)
    before = process_seconds(first.pid)
    shared_fill = second.fill(disk)
    send = process_seconds(first.pid) - before
    if second.metric("edge_from_site_bytes_total") < 9 * second.metric("edge_link_bytes_total"):
        sys.exit("the second host has not got the image from the first")

    nginx_pid, url = servers.start_nginx(file.parent)
    before = process_seconds(nginx_pid)
    curl = command_seconds(*CURL, "--output", os.devnull, f"{url}/{file.name}")
    nginx = process_seconds(nginx_pid) - before

    rows = [
        ("fill; b3sum and qemu-img convert", fill, tools, 1.3),
        ("sending; nginx", send, nginx, 1.5),
        ("added by receiving from a peer; curl", shared_fill - fill, curl, 1.5),
    ]
    gib = file.stat().st_size / (1 << 30)
    for what, ours, theirs, goal in rows:
        verdict = "yes" if ours <= goal * theirs else "NO"
        figures = f"{ours / gib:6.2f} {theirs / gib:6.2f} s/GiB {ours / theirs:6.2f} x"
        print(f"{file.suffix[1:]:6}{what:38}{figures}  <= {goal} x  {verdict}", flush=True)
    return all(ours <= goal * theirs for _, ours, theirs, goal in rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="an optimized build of glimpse")
    parser.add_argument("--mib", type=int, default=256, help="the size of the disk (default: %(default)s)")
    parser.add_argument("--format", choices=["raw", "qcow2"], help="measure only this format")
    options = parser.parse_args()

    holds = True
    with tempfile.TemporaryDirectory() as name:
        disk = Path(name, "disk.raw")
        create_disk(disk, options.mib)
        for disk_format in [options.format] if options.format else ["raw", "qcow2"]:
            file = disk.with_suffix(f".{disk_format}")
            if file != disk:
                run("qemu-img", "convert", "-c", "-f", "raw", "-O", "qcow2", disk, file)
            with Servers(options.binary.resolve(), disk.parent) as servers:
                try:
                    holds &= measure(servers, file, disk)
                except BaseException:
                    print(Path(name, "servers.log").read_text()[-4000:], file=sys.stderr)
                    raise
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
