"""Runs the image with runc. Each container has its own address on a bridge that leads nowhere else."""

import functools
import itertools
import json
import subprocess
import urllib.request
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType

from common import Packages, overlay, run
from machine import TIMEOUT, ip, until
from rig.waiting import Failure

USER = 42415
# The part of Docker's default capabilities that kolla_start uses. A user other than root gets them only through sudo.
CAPABILITIES = ["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_SETGID", "CAP_SETUID", "CAP_AUDIT_WRITE"]
NUMBERS = itertools.count(2)


@functools.cache
def unpack(packages: Packages) -> Path:
    """Unpacks the image and creates the bridge. Returns the directory of the runtime bundle."""
    layout, bundle = packages.directory / "oci", packages.directory / "bundle"
    layout.mkdir()
    run("tar", "-xf", packages.find("*.oci.tar"), "-C", layout)
    run("umoci", "unpack", f"--image={layout}:{run('umoci', 'list', f'--layout={layout}').strip()}", bundle)
    ip("link add name containers up type bridge")
    ip("address add 10.0.0.1/24 dev containers")
    return bundle


class Container:
    """A container whose files last from one start to the next. `is_confined` is Kubernetes' restricted profile."""

    def __init__(self, packages: Packages, mounts: Mapping[str, Path], is_confined: bool = False) -> None:
        bundle, number = unpack(packages), next(NUMBERS)
        self.name, self.address = f"glimpse-{uuid.uuid4().hex[:8]}", f"10.0.0.{number}"
        self.directory = packages.directory / self.name
        self.root = overlay(bundle / "rootfs", self.directory)
        self.log = self.directory / "log"
        self.process: subprocess.Popen[bytes] | None = None
        ip(f"netns add {self.name}")
        ip(f"link add name to-{number} up master containers type veth peer name eth0 netns {self.name}")
        for command in (f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up"):
            ip(f"-netns {self.name} {command}")

        self.spec = json.loads((bundle / "config.json").read_text())
        self.spec["root"] = {"path": str(self.root), "readonly": is_confined}
        self.spec["hostname"] = "localhost"
        self.spec["process"] |= {"terminal": False, "noNewPrivileges": is_confined, "rlimits": []}
        self.spec["process"]["capabilities"] = {"bounding": [] if is_confined else CAPABILITIES}
        for namespace in self.spec["linux"]["namespaces"]:
            if namespace["type"] == "network":
                namespace["path"] = f"/run/netns/{self.name}"
        for path, source in mounts.items():
            self.spec["mounts"].append({"destination": path, "source": str(source), "options": ["bind"]})

    def start(self, environment: Mapping[str, str], command: Sequence[str] = ()) -> None:
        process = dict(self.spec["process"])
        process["args"] = command or process["args"]
        process["env"] = process["env"] + [f"{name}={value}" for name, value in environment.items()]
        (self.directory / "config.json").write_text(json.dumps(self.spec | {"process": process}))
        with self.log.open("w") as log:
            command = ["runc", "run", "--bundle", str(self.directory), self.name]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait(self) -> int:
        assert self.process
        return self.process.wait(TIMEOUT)

    def stop(self) -> int:
        run("runc", "kill", self.name, "TERM")
        return self.wait()

    def run(self, script: str, code: int = 0) -> str:
        return run("runc", "exec", self.name, "sh", "-ec", script, code=code).strip()

    def wait_until(self, script: str) -> None:
        until(f"`{script}` succeeds", lambda: self.check_running() and self.run(script) is not None)

    def wait_for_probe(self, port: int, path: str) -> None:
        """Polls from outside the container, as the kubelet does."""

        def probe() -> bool:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            try:
                with opener.open(f"http://{self.address}:{port}{path}", timeout=5):
                    return True
            except OSError as error:
                raise Failure(str(error)) from None

        until(f"{path} succeeds", lambda: self.check_running() and probe())

    def check_running(self) -> bool:
        if not self.process or self.process.poll() is not None:
            raise RuntimeError(f"{self.name} has ended")
        return True

    def __enter__(self) -> "Container":
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        if self.process and self.process.poll() is None:
            subprocess.run(["runc", "kill", self.name, "KILL"])
            self.wait()
        if error and self.log.exists():
            print(f"The end of the log of {self.name}:\n{self.log.read_text()[-2500:]}")
