"""Finds the denials of AppArmor and SELinux in a host's audit log."""

import re
import uuid

from machine import until

LOG = "/var/log/audit/audit.log"

# What Debian's SELinux policy denies without Glimpse, as test_control.py shows: source, target, class and permission.
# None of it harms a guest. AppArmor denies nothing.
STOCK_DENIALS = {
    ("virtd_t", "initrc_runtime_t", "file", "read"),
    ("virtd_t", "systemd_logind_t", "dbus", "send_msg"),
    ("virtd_t", "virtd_t", "anon_inode", "create"),
    ("virtd_t", "virtd_t", "capability2", "bpf"),
    ("svirt_t", "svirt_t", "anon_inode", "create"),
    ("svirt_t", "sysfs_t", "file", "read"),
    ("svirt_t", "sysfs_t", "lnk_file", "read"),
    ("svirt_t", "virtd_t", "dir", "search"),
    ("unconfined_t", "unconfined_t", "process", "execmem"),
}
AVC = re.compile(r"\{ (?P<permission>.*?) \}.* scontext=\w+:\w+:(\w+)\S* tcontext=\w+:\w+:(\w+)\S* tclass=(\w+)")


def describe(line):
    """Returns a denial of SELinux in the form of `STOCK_DENIALS`, and any other line unchanged."""
    match = AVC.search(line)
    return (*match.groups()[1:], match["permission"]) if match else line


class AuditLog:
    def __init__(self, admin):
        self.admin = admin
        self.position = 0

    def take_denials(self):
        """Returns the denials since the last call, apart from the stock ones."""
        # The daemon has written all earlier records once it has written this one.
        marker = uuid.uuid4().hex
        self.admin.run(f"auditctl -m {marker}")
        log = until("the audit daemon", lambda: marker in (text := self.admin.read(LOG)) and text)

        lines = log[self.position : log.index(marker)].splitlines()
        self.position = log.index(marker)
        denials = [line for line in lines if re.search(r'avc: +denied|apparmor="DENIED"|^type=SELINUX_ERR', line)]
        return [line for line in denials if describe(line) not in STOCK_DENIALS]
