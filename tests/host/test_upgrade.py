"""An upgrade from the last release's deb, under a guest that runs on a lazy image."""

from host import INSTANCES
from machine import until

HELPER = "usr.lib.libvirt.virt-aa-helper"


def set_helper_rule(host, rule):
    host.admin.write(f"/etc/apparmor.d/local/{HELPER}", rule)
    host.run(f"apparmor_parser --replace /etc/apparmor.d/{HELPER}")


def test_upgrade_under_a_running_guest(host, released_deb, deb):
    host.install(released_deb)
    host.set_up_edge()
    used, unused = host.offer(mib=32), host.offer()

    # 0.3.0 starts no lazy guest without these changes.
    if host.policy == "apparmor":
        set_helper_rule(host, f"{INSTANCES}/.glimpse/view/* r,\n")
    else:
        host.run(f"setsebool virt_use_fusefs on; chcon --no-dereference -t virt_content_t {used.entry}")
    old = host.boot(used)
    old.check_lazy_read()

    host.install(deb)
    if host.policy == "apparmor":
        set_helper_rule(host, "")
    old.check_lazy_read()
    old.check_volume()
    until("doctor to find no problem", lambda: not host.doctor())

    old.hard_reboot()
    # Until now, the guest needed the boolean for its file in the old mount.
    if host.policy == "selinux":
        host.run("setsebool virt_use_fusefs off")
    old.check_lazy_read()

    # The old edge has made this image's link.
    host.boot(unused).check_lazy_read()
