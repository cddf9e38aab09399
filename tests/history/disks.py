"""Small disks: ordinary ones, and those that Glance once accepted and that today's format inspection refuses."""

import struct
from collections.abc import Callable
from random import Random

CLUSTER = 4096


def raw(chance: Random) -> bytes:
    # The largest size has more than one chunk, so the node serves it before it has verified it.
    size = chance.choices([1, 4096, 70_001, 300_000, 1_100_000], weights=[1, 4, 6, 3, 5])[0]
    return chance.randbytes(size)


def qcow2(chance: Random, backing_file: bytes = b"", features: int = 0) -> bytes:
    """Returns a disk of 1 MiB with one allocated cluster."""
    copied = 1 << 63
    header = struct.pack(">4sIQIIQ", b"QFI\xfb", 3, 512 if backing_file else 0, len(backing_file), 12, 1 << 20)
    header += struct.pack(">IIQQIIQQQQII", 0, 1, 3 * CLUSTER, CLUSTER, 1, 0, 0, features, 0, 0, 4, 104)
    clusters = [
        header.ljust(512, b"\0") + backing_file,
        struct.pack(">Q", 2 * CLUSTER),  # The refcount table.
        struct.pack(">H", 1) * 6,  # The refcounts.
        struct.pack(">Q", copied | 4 * CLUSTER),  # The L1 table.
        struct.pack(">Q", copied | 5 * CLUSTER),  # The L2 table.
        chance.randbytes(CLUSTER),
    ]
    return b"".join(cluster.ljust(CLUSTER, b"\0") for cluster in clusters)


def hybrid_mbr(chance: Random) -> bytes:
    entries = [(0xEE, 1), (0x83, 65)]
    table = b"".join(struct.pack("<B3sB3sII", 0, b"\0\2\0", kind, b"\xff" * 3, start, 63) for kind, start in entries)
    return bytes(446) + table.ljust(64, b"\0") + b"\x55\xaa" + chance.randbytes(65_024)


def flat_vmdk(_: Random) -> bytes:
    descriptor = b'# Disk DescriptorFile\nversion=1\ncreateType="monolithicFlat"\nRW 2048 FLAT "disk-flat.vmdk" 0\n'
    return descriptor.ljust(1024, b"\n")


# The declared disk format and the data.
REFUSED_TODAY: dict[str, tuple[str, Callable[[Random], bytes]]] = {
    # Nova's snapshot of a volume-backed server.
    "empty_qcow2": ("qcow2", lambda _: b""),
    "hybrid_mbr": ("raw", hybrid_mbr),
    "qcow2_declared_raw": ("raw", qcow2),
    "raw_declared_qcow2": ("qcow2", raw),
    "raw_declared_iso": ("iso", raw),
    "backing_file": ("qcow2", lambda chance: qcow2(chance, backing_file=b"base.img")),
    "unknown_qcow2_feature": ("qcow2", lambda chance: qcow2(chance, features=1 << 9)),
    "truncated_qcow2": ("qcow2", lambda chance: qcow2(chance)[: 3 * CLUSTER]),
    "flat_vmdk": ("vmdk", flat_vmdk),
}
