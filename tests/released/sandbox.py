"""Owns the work directory, the ports and the child processes of one scenario, and cleans them up."""

import contextlib
import ctypes
import fcntl
import os
import shutil
import signal
import subprocess
import sys

import ports
from results import StepError
from rig.ports import free_port
from rig.processes import serve_script

PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None)


def die_with_parent():
    """Has the kernel kill the child even if this script gets SIGKILL and cannot clean up."""
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def kill(process):
    """Kills a child and its process group, and waits for the child."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def open_sandbox(binary, release):
    """Yields a Sandbox with an empty work directory. Concurrent scenarios of one release wait for each other."""
    if not (os.path.isfile(binary) and os.access(binary, os.X_OK)):
        raise StepError(f"{binary} is not an executable file")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        fcntl.flock(stack.enter_context(open(f"{release.work_dir}-folder.lock", "a")), fcntl.LOCK_EX)
        # The stack unwinds in reverse, so the children are dead before another scenario gets their ports.
        stack.callback(ports.release_claims)
        sandbox = Sandbox(os.path.abspath(binary), release, stack.enter_context(contextlib.ExitStack()))
        sandbox.reset()
        yield sandbox


class Sandbox:
    def __init__(self, binary, release, stack):
        self.binary = binary
        self.release = release
        self.root = release.work_dir
        self.stack = stack

    def reset(self):
        """Kills all children, releases their ports and empties the work directory."""
        self.stack.close()
        shutil.rmtree(self.root, ignore_errors=True)
        self.root.mkdir(mode=0o700)
        self.stack.callback(shutil.rmtree, self.root, ignore_errors=True)

    def reserve_port(self):
        return free_port(self.stack)

    def unreachable_url(self, port=None):
        """Returns the URL of a port that this sandbox owns and that refuses connections."""
        port = port or self.reserve_port()
        self.stack.enter_context(ports.bind(port))
        return f"http://127.0.0.1:{port}"

    def start_server(self, name, **variables):
        serve_script(self.stack, name, os.environ | {"SERVERS_DIR": str(self.root / "servers")} | variables)

    def spawn(self, arguments, **options):
        process = subprocess.Popen(
            [self.binary, *arguments],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=die_with_parent,
            **options,
        )
        self.stack.callback(kill, process)
        return process
