"""A compute host in an emulated machine. Its only network connections are SSH and the link to the upstream."""

import json
import select
import subprocess
from functools import partial
from pathlib import Path

from rig import waiting
from rig.ports import free_port

HERE = Path(__file__).resolve().parent
UPSTREAM = "10.0.2.100:9292"
# The limit for every step. A start of a guest alone can take minutes on a busy machine.
TIMEOUT = 900
# None of these concerns the security modules. They spare the emulator work, and tolerate its pauses.
KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 quiet no_timer_check nosoftlockup mitigations=off cryptomgr.notests"
# Ends a child when the tests are killed.
WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]

until = partial(waiting.until, seconds=TIMEOUT, interval=1)


class HostError(Exception):
    """A function in the host has raised an exception."""


class Module:
    """A module of the directory `inside` that runs in the host. Its functions are this object's methods."""

    def __init__(self, process):
        self.process = process

    def __getattr__(self, name):
        def call(*arguments, **keywords):
            print(json.dumps([name, arguments, keywords]), file=self.process.stdin, flush=True)
            if not select.select([self.process.stdout], [], [], TIMEOUT)[0]:
                # A late answer would be taken for that of the next call.
                self.process.kill()
                raise TimeoutError(f"{name}{arguments} has not returned")
            answer = json.loads(self.process.stdout.readline())
            if "error" in answer:
                raise HostError(answer["error"])
            return answer["result"]

        return call


class Machine:
    def __init__(self, policy, disks, qemu, link_port, directory):
        """Turns the machine on. Its changes to the disk are discarded, and its console is saved in `directory`."""
        ssh_port = free_port()
        self.ssh = ["ssh", "-F", "none", "-i", disks / "key", "-p", str(ssh_port)]
        for option in ("BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"):
            self.ssh += ["-o", option]
        self.ssh.append("root@127.0.0.1")

        network = f"user,model=virtio-net-pci,restrict=on,ipv6=off,hostfwd=tcp:127.0.0.1:{ssh_port}-10.0.2.15:22"
        network += f",guestfwd=tcp:{UPSTREAM}-cmd:socat - TCP:127.0.0.1:{link_port}"
        # Debian's kernel uses AppArmor unless it has the option that `selinux-activate` adds.
        kernel_options = KERNEL_OPTIONS + (" security=selinux" if policy == "selinux" else "")
        options = {
            "-accel": "tcg",
            "-cpu": "Nehalem",
            "-m": "3G",
            "-display": "none",
            "-kernel": disks / "linux",
            "-initrd": disks / "initrd",
            "-append": kernel_options,
            "-drive": f"file={disks / policy}.raw,format=raw,if=virtio,snapshot=on",
            "-device": "virtio-rng-pci",
            "-nic": network,
            "-serial": f"file:{directory / 'console.log'}",
        }
        command = [*WITH_PARENT, qemu / "run", "qemu-system-x86_64", "-nodefaults"]
        command += [word for option in options.items() for word in option]
        self.processes = [subprocess.Popen(command, stdin=subprocess.DEVNULL)]

    def wait_until_booted(self):
        def accepts_login():
            assert self.processes[0].poll() is None, "the emulator has exited"
            login = [self.ssh[0], "-o", "ConnectTimeout=20", *self.ssh[1:], "systemctl start multi-user.target"]
            return subprocess.run(login, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT).returncode == 0

        until("the host to boot", accepts_login)

    def copy(self, path):
        """Copies a file or a directory into /opt."""
        with subprocess.Popen(["tar", "-c", "-C", path.parent, path.name], stdout=subprocess.PIPE) as archive:
            subprocess.run([*self.ssh, "tar -x -m -o -C /opt"], stdin=archive.stdout, check=True, timeout=TIMEOUT)
        return f"/opt/{path.name}"

    def load(self, module):
        command = [*self.ssh, f"python3 -B /opt/inside/calls.py {module}"]
        self.processes.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        assert self.processes[-1].stdout.readline() == "loaded\n"
        return Module(self.processes[-1])

    def close(self):
        for process in reversed(self.processes):
            process.kill()
            process.wait()
