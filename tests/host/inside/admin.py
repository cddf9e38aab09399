"""What the tests do and observe in the host as root."""

import contextlib
import fcntl
import os
import select
import signal
import subprocess
import tty
from pathlib import Path
from xml.etree import ElementTree

ANSWER_BYTES = 5
# The serial ports of the guests, by their names. QEMU discards output while its terminal is closed.
ports = {}
# The files that `block_opens` has leased, by their paths.
leases = {}


def run(command, stdin="", check=True):
    """Returns the standard output of a shell command."""
    done = subprocess.run(command, shell=True, input=stdin, capture_output=True, text=True, errors="replace")
    if check and done.returncode:
        raise OSError(f"exit code {done.returncode} of {command}:\n{done.stdout}{done.stderr}")
    return done.stdout


def read(path):
    """Returns a file's text, which is empty if there is no such file."""
    try:
        return Path(path).read_text(errors="replace")
    except FileNotFoundError:
        return ""


def write(path, text):
    Path(path).write_text(text)


def file_type(path):
    """Returns "link", "plain" or `None`. It does not follow a link, which would be a use of the image."""
    if os.path.islink(path):
        return "link"
    return "plain" if os.path.isfile(path) else None


def domain_status(name):
    return ElementTree.parse(f"/run/libvirt/qemu/{name}.xml").getroot()


def open_files(name):
    """Returns the paths of the files that a guest's QEMU has open."""
    paths = []
    for link in Path("/proc", domain_status(name).get("pid"), "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            paths.append(os.readlink(link))
    return paths


def confinement(name):
    """Returns the AppArmor profile or the SELinux context of a guest's QEMU."""
    return read(f"/proc/{domain_status(name).get('pid')}/attr/current").strip("\n\0")


def open_port(name):
    if name in ports:
        os.close(ports.pop(name))
    path = domain_status(name).find("domain/devices/serial/source").get("path")
    ports[name] = os.open(path, os.O_RDWR | os.O_NOCTTY)
    tty.setraw(ports[name])


def send(name, byte):
    os.write(ports[name], bytes([byte]))


def receive(name, timeout):
    """Returns the status and the checksum with which a guest answers, or `None` if it does not."""
    answer = b""
    while len(answer) < ANSWER_BYTES:
        if not select.select([ports[name]], [], [], timeout)[0]:
            return None
        data = os.read(ports[name], ANSWER_BYTES - len(answer))
        if not data:
            raise EOFError("QEMU has exited")
        answer += data
    return answer[0], int.from_bytes(answer[1:], "little")


def block_opens(path):
    """Makes whoever opens or executes a file wait until `allow_opens`. No process may have the file open."""
    signal.signal(signal.SIGIO, lambda *_: None)
    write("/proc/sys/fs/lease-break-time", "3600")
    leases[path] = os.open(path, os.O_RDONLY)
    fcntl.fcntl(leases[path], fcntl.F_SETLEASE, fcntl.F_WRLCK)


def has_blocked_open(path):
    return fcntl.fcntl(leases[path], fcntl.F_GETLEASE) != fcntl.F_WRLCK


def allow_opens(path):
    os.close(leases.pop(path))


def unanswered_fuse_requests():
    return sum(int(read(path) or 0) for path in Path("/sys/fs/fuse/connections").glob("*/waiting"))


def mount_processes():
    """Describes the processes of the mount's unit.

    One that serves has a thread which waits for a further request, so it has received all earlier ones.
    """
    found = []
    for pid in read("/sys/fs/cgroup/system.slice/glimpse-mount.service/cgroup.procs").split():
        process = Path("/proc", pid)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            _, name, _, parent, *_ = (process / "stat").read_text().split()
            description = {
                "pid": int(pid),
                "parent": int(parent),
                "is_standby": name != "(glimpse)",
                "is_serving": any(read(path) == "fuse_dev_do_read" for path in process.glob("task/*/wchan")),
                "files": " ".join(os.readlink(link) for link in (process / "fd").iterdir()),
            }
            found.append(description)
    return found


def kill(pid):
    """Returns when the process has ended."""
    descriptor = os.pidfd_open(pid)
    signal.pidfd_send_signal(descriptor, signal.SIGKILL)
    select.select([descriptor], [], [])
    os.close(descriptor)


def lower_priority(name):
    """Gives a guest little processor time while others want it, with or without a control group of its own."""
    for thread in Path("/proc", domain_status(name).get("pid"), "task").iterdir():
        with contextlib.suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), 19)
    if Path("/sys/fs/cgroup/machine.slice/cpu.weight").exists():
        write("/sys/fs/cgroup/machine.slice/cpu.weight", "5")
