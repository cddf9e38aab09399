"""The faults that one member can be given. Each lasts for a `with` block."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from degraded_cluster import BALANCER, IS_CGROUP_V2, PASSWORD, Keystone, Member, shell
from lab import Lab, fill, until

MIB = 1 << 20
# Sends and receives on four connections as fast as it can. The arguments are its role and the server's address.
TRAFFIC = """
import socket, sys, threading
def send(stream):
    while True: stream.sendall(bytes(1 << 20))
def receive(stream):
    while stream.recv(1 << 20, socket.MSG_WAITALL): pass
address = sys.argv[2], 5001
server = sys.argv[1] == "server" and socket.create_server(address)
print("started", flush=True)
for work in (send, receive) * 4 if server else (receive, send) * 4:
    stream = server.accept()[0] if server else socket.create_connection(address)
    threading.Thread(target=work, args=[stream]).start()
"""


@contextmanager
def commands(apply: str, undo: str) -> Iterator[None]:
    # A remount fails while a file is being written.
    until("the fault is applied", lambda: shell(apply) is not None)
    try:
        yield
    finally:
        shell(undo)


def frozen(disk: str, member: Member) -> AbstractContextManager[None]:
    return commands(f"fsfreeze --freeze {member.disks[disk]}", f"fsfreeze --unfreeze {member.disks[disk]}")


def throttled(disk: str, member: Member, unit: str, limit: int) -> AbstractContextManager[None]:
    """Limits both reads and writes. `unit` is "iops" or "bps"."""
    number = member.disks[disk].stat().st_dev
    device, group = f"{os.major(number)}:{os.minor(number)}", member.cgroup("blkio")
    if IS_CGROUP_V2:
        return commands(*(f"echo {device} r{unit}={it} w{unit}={it} > {group}/io.max" for it in (limit, "max")))
    return commands(*(f"echo {device} {it} | tee {group}/blkio.throttle.*_{unit}_device" for it in (limit, 0)))


def slow(disk: str, member: Member) -> AbstractContextManager[None]:
    return throttled(disk, member, "iops", 2)


def read_only_store(member: Member) -> AbstractContextManager[None]:
    return commands(*(f"mount -o remount,{mode} {member.disks['store']}" for mode in ("ro", "rw")))


@contextmanager
def read_only_registry(member: Member) -> Iterator[None]:
    """The registry's open files prevent a remount, so this makes them immutable, which fails their writes too."""
    with commands(*(f"chattr -R {sign}i {member.disks['registry']}/data" for sign in "+-")):
        yield
    # The unit has Restart=on-failure.
    if member.process.poll() == 1:
        member.start()


def read_only_database(lab: Lab) -> AbstractContextManager[None]:
    client = f"mariadb --no-defaults --socket={lab.directory}/database.sock --execute"
    return commands(*(f"{client} 'SET GLOBAL read_only = {it}'" for it in (1, 0)))


@contextmanager
def full(disk: str, free: int, member: Member) -> Iterator[None]:
    filler = member.disks[disk] / "filler"
    shell(f"fallocate --length {shutil.disk_usage(filler.parent).free - max(free, 8 * MIB)} {filler}")
    if not free:
        fill(filler)
    yield
    filler.unlink()


def cpu_quota(group: Path, percent: int) -> AbstractContextManager[None]:
    file, unlimited = ("cpu.max", "max") if IS_CGROUP_V2 else ("cpu.cfs_quota_us", "-1")
    return commands(f"echo {percent * 1000} > {group}/{file}", f"echo {unlimited} > {group}/{file}")


def limited_cpu(member: Member) -> AbstractContextManager[None]:
    return cpu_quota(member.cgroup("cpu"), 5)


@contextmanager
def busy_host(member: Member) -> Iterator[None]:
    """Makes the member compete for the lowest quota that is no fault, so that it looks healthy to its peers."""
    group, names = member.cgroup("cpu"), [f"{member.name}-busy-{number}" for number in range(4)]
    with cpu_quota(group, 20):
        for name in names:
            member.lab.spawn(name, "sh", "-c", f"echo $$ > {group}/cgroup.procs; while :; do :; done")
        yield
        for name in names:
            member.lab.kill(name)


@contextmanager
def full_link(member: Member) -> Iterator[None]:
    lab = member.lab
    lab.spawn("server", sys.executable, "-c", TRAFFIC, "server", BALANCER)
    until("the source of the traffic listens", lab.log("server").read_text)
    lab.spawn("client", *member.enter.split(), sys.executable, "-c", TRAFFIC, "client", BALANCER)
    yield
    lab.kill("client")
    lab.kill("server")


def lossy_link(member: Member) -> AbstractContextManager[None]:
    """Drops 10 % of the packets in each direction. Not every kernel has netem."""
    rules = "".join(f"{side} {member.name} numgen random mod 10 0 drop; " for side in ("iifname", "oifname"))
    hooks = ("input", "forward", "output")
    chains = "".join(f"chain {hook} {{ type filter hook {hook} priority 0; {rules} }}; " for hook in hooks)
    return commands(f"nft 'table bridge loss {{ {chains} }}'", "nft delete table bridge loss")


@contextmanager
def wrong_password(member: Member) -> Iterator[None]:
    was_leader = "mysql" not in member.config.read_text() and member.is_leader()
    member.password.write_text("wrong")
    member.stop()
    member.start()
    for _ in range(20):
        assert not member.glimpse("status")["ready"], "a rolling restart would continue"
    if was_leader:
        until("the member leads again", lambda: member.glimpse(f"cluster transfer {member.name}"))
    yield
    member.password.write_text(PASSWORD)
    assert Keystone.refusals in (1, 2), f"the wrong password was sent {Keystone.refusals} times"


@dataclass
class Fault:
    apply: Callable[[Member], AbstractContextManager[None]]
    # A pattern for what `glimpse doctor` on another member must say.
    cause: str
    # The labels of the alert that must fire for the member.
    alert: str


FAULTS = {
    "store-frozen": Fault(partial(frozen, "store"), "store .* not responding", 'kind=~"store.*"'),
    "store-slow": Fault(partial(slow, "store"), "store .* slow", 'kind=~"store.*"'),
    "store-read-only": Fault(read_only_store, "store .* cannot be written", 'kind="store_writes"'),
    "store-full": Fault(partial(full, "store", 0), "store .* full", 'kind="store_writes"'),
    "store-nearly-full": Fault(partial(full, "store", 50 * MIB), "store .* full", 'kind="store_writes"'),
    "registry-frozen": Fault(partial(frozen, "registry"), "registry .* hung", 'kind="registry"'),
    "registry-slow": Fault(partial(slow, "registry"), "registry .*(slow|hung)", 'kind="registry"'),
    "registry-read-only": Fault(read_only_registry, "registry", 'alertname=~"GlimpseNode(Down|Fault)"'),
    "registry-full": Fault(partial(full, "registry", 0), "registry's disk .*full", 'kind="registry"'),
    "registry-nearly-full": Fault(partial(full, "registry", 50 * MIB), "registry's disk .*full", 'kind="registry"'),
    "host-cpu": Fault(limited_cpu, "CPU", 'kind="cpu"'),
    "host-link-full": Fault(full_link, "network link", 'kind="network"'),
    "host-link-loss": Fault(lossy_link, "network link", 'kind="network"'),
    "host-password": Fault(wrong_password, "refused the login", 'kind="login"'),
}
