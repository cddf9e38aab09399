"""Forwards Ethernet frames between two network devices after a fixed delay, for kernels that have no netem.

Usage: delay_line.py DEVICE DEVICE SECONDS

Because it delays frames and does not terminate connections, TCP's handshake and slow start see the delay. It prints
"ready" once both devices are open. `network.rs` starts it.
"""

import os
import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress

# Linux constants that the socket module lacks.
ETH_P_ALL = 3
SOL_PACKET = 263
PACKET_VNET_HDR = 15
PACKET_IGNORE_OUTGOING = 23
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33

SOCKET_BUFFER_BYTES = 16 << 20
# With segmentation offload, one frame holds up to 64 KiB of data.
MAX_FRAME_BYTES = 66 << 10
# Further frames are dropped, as by a router with a full queue.
MAX_QUEUED_FRAMES = 8192


def open_device(name: str) -> socket.socket:
    """Returns a packet socket that sends and receives all frames of one device."""
    device = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    # This header carries a frame's checksum and segmentation offload from one device to the other.
    device.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    device.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        device.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
    device.bind((name, ETH_P_ALL))
    return device


def forward(near: socket.socket, far: socket.socket, delay: float) -> None:
    """Forwards frames in both directions, in order, until the process is killed."""
    queue: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        while queue and queue[0][0] <= time.monotonic():
            _, target, frame = queue.popleft()
            # A device that refuses a frame has lost it, and TCP sends it again.
            with suppress(OSError):
                target.send(frame)
        timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select([near, far], [], [], timeout)[0]:
            frame = source.recv(MAX_FRAME_BYTES)
            if len(queue) < MAX_QUEUED_FRAMES:
                queue.append((time.monotonic() + delay, far if source is near else near, frame))


if __name__ == "__main__":
    # Busy cores must not add to the delay.
    os.nice(-20)
    devices = open_device(sys.argv[1]), open_device(sys.argv[2])
    print("ready", flush=True)
    forward(*devices, float(sys.argv[3]))
