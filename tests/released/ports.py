"""Reserves loopback ports, by the same protocol as the Rust test harness.

A process owns a port while it holds an exclusive flock on /tmp/glimpse-test-ports/PORT.
"""

import contextlib
import fcntl
import os
import random
import socket
from pathlib import Path

from results import StepError

LOCK_DIR = Path("/tmp/glimpse-test-ports")
SHARED_PORTS = range(11000, 28000)
# The recorded data directories contain these ports. They are above SHARED_PORTS and below Linux's ephemeral range.
CLUSTER_PORTS = (28841, 28842, 28843)
UPSTREAM_PORT = 28844


@contextlib.contextmanager
def file_lock(path, wait=True):
    """Holds an exclusive flock. Without `wait`, raises BlockingIOError if another process holds it."""
    try:
        # In a sticky directory, Linux may refuse O_CREAT on a file of another user.
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        descriptor = os.open(path, os.O_RDONLY | os.O_CREAT, 0o666)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        yield
    finally:
        os.close(descriptor)


def port_lock(port, wait=True):
    with contextlib.suppress(FileExistsError):
        LOCK_DIR.mkdir()
        LOCK_DIR.chmod(0o1777)
    return file_lock(LOCK_DIR / str(port), wait)


def bind(port):
    """Returns a socket that is bound but does not listen, so every connection to the port is refused."""
    bound = socket.socket()
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        bound.bind(("127.0.0.1", port))
    except OSError as error:
        bound.close()
        raise StepError(f"port {port} of 127.0.0.1 is not free: {error}") from None
    return bound


def require_free(port):
    bind(port).close()
    return port


def reserve(stack):
    """Returns a free port that stays reserved until the ExitStack `stack` closes."""
    for port in random.sample(SHARED_PORTS, len(SHARED_PORTS)):
        with contextlib.suppress(BlockingIOError, PermissionError, StepError), contextlib.ExitStack() as attempt:
            attempt.enter_context(port_lock(port, wait=False))
            require_free(port)
            stack.push(attempt.pop_all())
            return port
    raise StepError(f"no port from {SHARED_PORTS[0]} to {SHARED_PORTS[-1]} is free")
