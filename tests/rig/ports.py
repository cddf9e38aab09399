"""Reserves loopback ports, and tells whether a server listens."""

import socket
from contextlib import ExitStack

UNTIL_EXIT = ExitStack()


def free_port(stack: ExitStack = UNTIL_EXIT) -> int:
    """Returns a port that stays reserved until `stack` closes. It refuses connections until a server listens on it."""
    reservation = stack.enter_context(socket.socket())
    reservation.bind(("127.0.0.1", 0))
    # Set after the bind, which stays exclusive. It lets a server that also sets this option listen on the port.
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return int(reservation.getsockname()[1])


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


def accepts(host: str, port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex((host, port)) == 0
