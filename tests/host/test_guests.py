"""Guests on a host that is set up as docs/nova.md says. All tests share one boot for each policy."""

import contextlib
import itertools
from concurrent import futures

import pytest
from host import EDGE_CONFIG, INSTANCES
from machine import until
from upstream import FAST, SLOW, TRICKLE

QEMU = "/usr/bin/qemu-system-x86_64"
DRIVERS = ('cache="none"', 'cache="writeback"', 'cache="none" io="native"')
# The kernel is the same under both policies, so SELinux only has to show that it permits a takeover.
KILL_ROUNDS = {"apparmor": 10, "selinux": 2}
KILLS_PER_ROUND = 5
RESTART_SECONDS = 8


@pytest.fixture(scope="module", autouse=True)
def edge(booted_host, deb):
    booted_host.install(deb)
    booted_host.set_up_edge()
    until("doctor to find no problem", lambda: not booted_host.doctor())


def has_all_data(host, image):
    status = host.image_status(image)
    return status["state"] == "complete" or "all data is present" in (status["reason"] or "")


@contextlib.contextmanager
def held_start(host, guest, pool):
    """Starts a guest in `pool`, and holds it during the block: libvirt has prepared it, but QEMU has opened nothing."""
    with host.blocking_opens(QEMU):
        start = pool.submit(host.nova.start, guest.server)
        # libvirt executes QEMU only when the guest's profile is loaded and its files have their owners and labels.
        until("libvirt to execute QEMU", lambda: start.done() or host.admin.has_blocked_open(QEMU))
        assert not start.done(), start.exception()
        assert host.run(f"stat -c %U {INSTANCES}/{guest.uuid}/disk") == "libvirt-qemu\n"
        yield start


@pytest.mark.parametrize("disk_format", ["raw", "qcow2"])
def test_first_and_second_guest(host, disk_format):
    image = host.offer(disk_format)
    first = host.boot(image)
    first.check_lazy_read()
    second = host.boot(image)
    second.check_lazy_read()
    first.check_lazy_read()

    host.complete(image)
    first.check_read()
    second.check_read()


def test_operations_while_the_image_is_lazy(host):
    guest = host.boot(host.offer())
    guest.check_volume()
    guest.hard_reboot()
    guest.check_lazy_read()
    guest.check_snapshot()


def test_completion_during_a_start_and_operations_after_it(host):
    image = host.offer("qcow2")
    guest = host.prepare(image)

    with futures.ThreadPoolExecutor() as pool, held_start(host, guest, pool) as start:
        assert host.is_incomplete(image)
        host.link.rate = FAST
        until("the image's last data", lambda: has_all_data(host, image), interval=5)
        assert host.admin.file_type(image.entry) == "link"
    start.result()
    guest.wait_until_ready()
    guest.check_read()

    # The guest has started on the link, and its profile is now written for the plain file.
    host.complete(image)
    assert guest.uses_mount()
    guest.check_volume()
    guest.check_snapshot()

    guest.hard_reboot()
    assert not guest.uses_mount()
    guest.check_volume()
    guest.check_snapshot()
    guest.hard_reboot()
    guest.check_read()


@contextlib.contextmanager
def forbidding_policy(host, disks):
    if host.policy == "apparmor":
        path = "/etc/apparmor.d/local/abstractions/libvirt-qemu"
        change, load = f"echo 'deny {INSTANCES}/.glimpse/view/** rk,' >>{path}", "true"
    else:
        path = host.run("ls /etc/selinux/default/policy/policy.*").strip()
        change, load = f"cat {host.machine.copy(disks / 'forbidding.policy')} >{path}", "load_policy >/dev/null 2>&1"

    host.run(f"cp {path} /opt/stock-policy; {change}; {load} </dev/null")
    try:
        yield
    finally:
        host.run(f"cat /opt/stock-policy >{path}; {load} </dev/null")


def test_policy_that_forbids_the_mount(host, options):
    image = host.offer(mib=8)
    name = {"apparmor": "AppArmor", "selinux": "SELinux"}[host.policy]

    with forbidding_policy(host, options.disks):
        until("doctor to give the reason", lambda: name in host.doctor(), interval=5)
        assert name in str(host.status())
        host.link.rate = FAST
        guest = host.boot(image)
        assert guest.has_downloaded
        assert not guest.uses_mount()
        guest.check_read()
    until("doctor to find no problem", lambda: not host.doctor(), interval=5)


def test_boots_while_the_mount_restarts(host):
    """During the restart, QEMU opens the image of one boot, and Nova first looks for that of another."""
    # The link is faster while Nova makes the second disk, and the first image must outlast that.
    starting = host.prepare(host.offer(mib=96))
    unused = host.offer(mib=8)
    second_worker = host.machine.load("nova")
    old_mount = int(host.run("systemctl show -P MainPID glimpse-mount"))

    with futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as hold_qemu:
        # QEMU takes long to load, so it is held again at a file that it reads just before its disks.
        with held_start(host, starting, pool) as start:
            key = host.run(f"ls /var/lib/libvirt/qemu/domain-*-{starting.name}/master-key.aes").strip()
            hold_qemu.enter_context(host.blocking_opens(key))
        until("QEMU to read its key", lambda: host.admin.has_blocked_open(key))

        # The next mount cannot start without its configuration.
        with host.blocking_opens(EDGE_CONFIG):
            host.run("systemctl restart --no-block glimpse-mount")
            until("the old mount to exit", lambda: not host.admin.read(f"/proc/{old_mount}/cmdline"))
            hold_qemu.close()
            disk = pool.submit(host.prepare, unused, nova=second_worker)
            # Both may also wait for the restart to end.
            futures.wait([start, disk], timeout=RESTART_SECONDS)
        host.run("systemctl start glimpse-mount")

    start.result()
    starting.wait_until_ready()
    starting.check_lazy_read()
    new = disk.result()
    host.nova.start(new.server)
    new.wait_until_ready()
    new.check_read()


def find_server(host, image, is_supervised):
    """Returns the process that serves an image, once it has a standby and systemd is not starting a mount."""
    processes = host.admin.mount_processes()
    if is_supervised and not any(process["is_serving"] and not process["is_standby"] for process in processes):
        return None
    holders = [process for process in processes if image.id in process["files"]]
    for server, standby in itertools.permutations(holders, 2):
        if len(holders) == 2 and server["is_serving"] and standby["parent"] == server["pid"]:
            return server
    return None


def kill_under_reads(host, guests, mib, is_supervised):
    """Has each guest read a part that the edge lacks, and kills the processes in which these reads wait, in turn."""
    image = guests[0].image
    host.link.rate = 0
    for guest in guests:
        before = host.admin.unanswered_fuse_requests()
        guest.begin_read(mib)
        until("the read to wait", lambda before=before: host.admin.unanswered_fuse_requests() > before)

    killed = []
    for _ in range(KILLS_PER_ROUND):
        server = until("a takeover", lambda: find_server(host, image, is_supervised), interval=2)
        assert host.admin.unanswered_fuse_requests() >= len(guests)
        assert [guest.answer(timeout=0) for guest in guests] == [None] * len(guests)
        host.admin.kill(server["pid"])
        killed.append(server)

    host.link.rate = SLOW
    assert [guest.answer() for guest in guests] == [image.checksum(mib)] * len(guests)
    host.link.rate = TRICKLE
    return killed


def test_kills_of_the_mount_under_reads(host):
    image = host.offer(mib=32)
    guests = [host.boot(image, driver) for driver in DRIVERS]
    for guest in guests:
        guest.check_lazy_read()
        # The BIOS spins while a read waits, and would take the processor from the mount.
        host.admin.lower_priority(guest.name)

    # The edge fills an image from its start. In the first round, systemd starts a new mount after each kill.
    killed = kill_under_reads(host, guests, 31, is_supervised=True)
    assert any(not process["is_standby"] for process in killed[1:]), "no new mount has taken over from a standby"

    # From now on each standby is followed by its own, which takes far less time.
    until("a takeover", lambda: find_server(host, image, is_supervised=True), interval=2)
    host.run("systemctl stop glimpse-mount")
    try:
        for number in range(1, KILL_ROUNDS[host.policy]):
            kill_under_reads(host, guests, 31 - number, is_supervised=False)
    finally:
        host.run("systemctl start glimpse-mount")
    for guest in guests:
        guest.check_lazy_read()


def test_guest_that_has_lost_its_mount_is_named(host):
    until("doctor to find no problem", lambda: not host.doctor(), interval=5)
    guest = host.boot(host.offer())
    guest.check_lazy_read()

    host.run("systemctl kill --signal=KILL glimpse-mount")
    guest.begin_read(15)
    assert guest.answer() == "I/O error"
    until("doctor to name the instance", lambda: guest.uuid in host.doctor(), interval=5)
    assert guest.uuid in str(host.status())

    guest.hard_reboot()
    guest.check_lazy_read()
    until("doctor to find no problem", lambda: not host.doctor(), interval=5)


def test_guest_starts_after_novas_package_has_reset_the_modes(host):
    """Ubuntu's nova-common does this at each upgrade, and its libvirt's user is in the group nova."""
    guest = host.prepare(host.offer())
    host.run("""
        usermod --append --groups nova libvirt-qemu </dev/null >/dev/null 2>&1
        find /var/lib/nova -type f -exec chmod 0640 {} + -o -type d -exec chmod 0750 {} +
    """)
    host.nova.start(guest.server)
    guest.wait_until_ready()
    guest.check_lazy_read()
