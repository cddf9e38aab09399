"""A compute host as its operator and its Nova see it, and the guests that run there."""

import contextlib
import hashlib
import json
import shlex
import uuid

from audit import AuditLog
from machine import HERE, UPSTREAM, until
from upstream import FAST, SLOW, TRICKLE

INSTANCES = "/var/lib/nova/instances"
EDGE_CONFIG = "/etc/glimpse/edge.toml"
# Every guest has to answer within this many seconds, unless a test makes its read wait.
READ_TIMEOUT = 300

# What Debian's SELinux policy needs before it runs any guest of Nova, with or without Glimpse. README.md says why.
PREPARE_SELINUX = f"""
    chcon -R -t virt_image_t {INSTANCES}
    printf '%s\\n' 'stdio_handler = "file"' 'namespaces = []' 'cgroup_controllers = []' >>/etc/libvirt/qemu.conf
    rm /usr/share/dbus-1/system-services/org.freedesktop.machine1.service
    systemctl stop systemd-machined
    systemctl reload dbus
    setsebool virt_use_execmem on
    systemctl restart libvirtd
"""

# Steps 3 and 4 of "With packages" in docs/nova.md, for an upstream that needs no login.
SET_UP_EDGE = f"""
    sed -i 's,^upstream = .*,upstream = "http://{UPSTREAM}",' {EDGE_CONFIG}
    printf '%s\\n' '[edge.nova]' 'nova_config = "/etc/nova/nova.conf"' >>{EDGE_CONFIG}
    printf '%s\\n' '[edge.sharing]' 'listen = "0.0.0.0:9394"' >>{EDGE_CONFIG}
    systemctl enable --now glimpse-edge-nova
"""


class Host:
    def __init__(self, policy, machine, node, link):
        self.policy, self.machine, self.node, self.link = policy, machine, node, link
        self.guests = []
        self.images = []

        machine.wait_until_booted()
        machine.copy(HERE / "inside")
        self.admin = machine.load("admin")
        if policy == "selinux":
            assert self.run("getenforce") == "Enforcing\n"
            self.run(PREPARE_SELINUX)
        self.nova = machine.load("nova")
        self.volume = self.run("truncate -s 1M /opt/volume; losetup --find --show /opt/volume").strip()

        # The denials during the boot and the preparation are the distribution's.
        self.audit = AuditLog(self.admin)
        self.audit.take_denials()

    def run(self, script, check=True):
        return self.admin.run(f"set -e\n{script}", check=check)

    @contextlib.contextmanager
    def blocking_opens(self, path):
        self.admin.block_opens(path)
        try:
            yield
        finally:
            self.admin.allow_opens(path)

    def install(self, deb):
        # On a terminal, because SELinux keeps useradd from the pipes that it would otherwise inherit.
        command = f"dpkg --install {self.machine.copy(deb)}"
        self.run(f"script --quiet --return --command {shlex.quote(command)} /dev/null")

    def set_up_edge(self):
        self.run(SET_UP_EDGE)

    def status(self):
        """Returns the part of the edge's status that concerns Nova."""
        return json.loads(self.run(f"glimpse edge status -c {EDGE_CONFIG} -o json"))["edge"]["nova"]

    def image_status(self, image):
        return next((found for found in self.status()["images"] if found["id"] == image.id), {})

    def doctor(self):
        """Returns the problems that the check `nova` reports, as text."""
        report = json.loads(self.run(f"glimpse doctor nova -c {EDGE_CONFIG} -o json", check=False))
        result = report["checks"]["nova"]
        return json.dumps(result) if result.get("findings") or result.get("error") else ""

    def publish(self, disk_format="raw", mib=16):
        image = self.node.publish(disk_format, mib)
        self.images.append(image)
        return image

    def offer(self, disk_format="raw", mib=16):
        """Publishes an image, and waits for its link. From then on, little arrives that no guest waits for."""
        self.link.rate = SLOW
        image = self.publish(disk_format, mib)
        until("the image's link", lambda: self.admin.file_type(image.entry) == "link")
        self.link.rate = TRICKLE
        return image

    def is_incomplete(self, image):
        return 0 < self.link.sent_bytes[image.id] < len(image.disk)

    def complete(self, image):
        with self.link.at_least(FAST):
            until("the link to become a plain file", lambda: self.admin.file_type(image.entry) == "plain")

    def prepare(self, image, driver='cache="none"', nova=None):
        """Returns a guest that has its disk, and has not been started. `nova` is a further worker of Nova."""
        guest = Guest(self, image, driver)
        self.guests.append(guest)
        with self.link.at_least(SLOW):
            guest.has_downloaded = (nova or self.nova).make_disk(guest.server)
        return guest

    def boot(self, image, driver='cache="none"'):
        guest = self.prepare(image, driver)
        self.nova.start(guest.server)
        guest.wait_until_ready()
        return guest

    def clean_up(self):
        """Deletes the guests and the images, so that the next test has the processor and the link to itself."""
        self.link.rate = TRICKLE
        while self.guests:
            self.nova.delete(self.guests.pop().server)
        while self.images:
            self.node.delete(self.images.pop())


class Guest:
    def __init__(self, host, image, driver):
        self.host, self.image = host, image
        self.uuid = str(uuid.uuid4())
        self.name = f"instance-{self.uuid[:8]}"
        self.server = {"uuid": self.uuid, "name": self.name, "image": image.id, "driver": driver}
        self.has_downloaded = None
        self.next_mib = 1

    def wait_until_ready(self):
        admin = self.host.admin
        until("the guest to boot", lambda: "ready" in admin.read(f"{INSTANCES}/{self.uuid}/console.log"))
        admin.open_port(self.name)

        expected = ":svirt_t:" if self.host.policy == "selinux" else f"libvirt-{self.uuid} (enforce)"
        assert expected in admin.confinement(self.name)

    def begin_read(self, mib):
        self.host.admin.send(self.name, mib)

    def answer(self, timeout=READ_TIMEOUT):
        """Returns the checksum of what the guest has read, "I/O error", or `None` if it is still reading."""
        match self.host.admin.receive(self.name, timeout):
            case [0, checksum]:
                return checksum
            case [_, _]:
                return "I/O error"

    def check_read(self):
        """Has the guest read a part of its disk that it has not read before."""
        mib, self.next_mib = self.next_mib, self.next_mib + 1
        with self.host.link.at_least(SLOW):
            self.begin_read(mib)
            assert self.answer() == self.image.checksum(mib)

    def uses_mount(self):
        """The files in the view are named after their images, unlike those in Nova's cache."""
        return any(self.image.id in path for path in self.host.admin.open_files(self.name))

    def check_lazy_read(self):
        self.check_read()
        assert not self.has_downloaded
        assert self.uses_mount()
        assert self.host.is_incomplete(self.image)

    def hard_reboot(self):
        # Only a new line in the console's log shows the new boot.
        self.host.admin.write(f"{INSTANCES}/{self.uuid}/console.log", "")
        assert not self.host.nova.hard_reboot(self.server), "Nova has downloaded the image"
        self.wait_until_ready()

    def check_volume(self):
        """libvirt writes the guest's AppArmor profile anew for both steps, which must not take its root disk."""
        self.host.nova.attach_volume(self.server, self.host.volume)
        assert self.host.volume in self.host.admin.open_files(self.name)
        self.check_read()
        self.host.nova.detach_volume(self.server, self.host.volume)
        self.check_read()

    def check_snapshot(self):
        """Takes a live snapshot. Its second half reads the whole image, and so completes a lazy one."""
        directory = self.host.nova.begin_snapshot(self.server)
        self.check_read()
        with self.host.link.at_least(FAST):
            assert self.host.nova.finish_snapshot(directory) == hashlib.sha256(self.image.disk).hexdigest()
        self.check_read()
