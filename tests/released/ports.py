"""Lets concurrent scenarios take turns on the fixed loopback ports."""

import fcntl
import socket

from results import StepError

# The recorded data directories contain these ports. They are above those of the Rust tests and below Linux's
# ephemeral range.
CLUSTER_PORTS = (28841, 28842, 28843)
UPSTREAM_PORT = 28844
WEBHOOK_PORT = 28845
MIRROR_PORT = 28846
# The first of five ports of the real Swift, which only a recording starts.
SWIFT_PORT = 28847
# The first of 50 ports of the real Ceph, which only a recording and `check_ceph.py` start.
CEPH_PORT = 28860

# The open lock file of the fixed port that this process has claimed, by the number of that port.
claims = {}


def claim(port):
    """Waits until no other scenario uses a fixed port, and keeps it until the sandbox closes. Returns the port."""
    shared = CLUSTER_PORTS[0] if port in CLUSTER_PORTS else port
    if shared in (CLUSTER_PORTS[0], UPSTREAM_PORT, WEBHOOK_PORT, MIRROR_PORT) and shared not in claims:
        if claims:
            raise StepError(f"a scenario that has claimed port {min(claims)} could deadlock if it waited for {port}")
        claims[shared] = open(f"/tmp/glimpse-released-port-{shared}.lock", "a")
        fcntl.flock(claims[shared], fcntl.LOCK_EX)
    return port


def release_claims():
    while claims:
        claims.popitem()[1].close()


def bind(port):
    """Returns a socket that is bound but does not listen, so every connection to the port is refused."""
    claim(port)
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
