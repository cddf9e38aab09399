"""The role glimpse_edge through the life of a Kolla host and of a package host, whose guests must always read."""

import json
import re
import shutil
from os import environ
from pathlib import Path
from unittest.mock import patch

import build
import pytest
from compute_hosts import (
    INSTANCES,
    NOVA_CONF,
    NOVA_ID,
    QEMU_ID,
    STRANGER_ID,
    UPSTREAM,
    Image,
    KollaHost,
    PackageHost,
    run_playbook,
    share_qemu,
)
from hosts import STATE, VIP, run, start, until
from kolla_cloud import ANSIBLE_CFG

SETTINGS = {
    "cache.size": "256MiB",
    "edge.nova.poll_interval": "2s",
    "edge.nova.completion_delay": "1h",
    "edge.nova.images": [{"mode": "skip", "properties": {"os_distro": "other"}}, {"mode": "lazy", "signed": False}],
}
VARIABLES = {
    "glimpse_edge_package": f"{STATE}/glimpse.deb",
    "glimpse_edge_upstream": UPSTREAM,
    "glimpse_edge_login": {"auth_type": "none", "auth": {"endpoint": UPSTREAM}},
    "glimpse_edge_settings": SETTINGS,
}


def build_deb(revision):
    tree = STATE / "build/tree"
    # The list of licences needs cargo.
    with patch("notices.render", str):
        build.install_files(Path(environ["GLIMPSE_BIN"]), tree)
    deb = build.build_deb(build.Build("0", revision, "Glimpse", STATE, None, True), tree)
    deb.rename(VARIABLES["glimpse_edge_package"])
    shutil.rmtree(tree.parent)


def run_role(options="", code=0, **variables):
    return run_playbook(build.OPS / "ansible/edges.yml", VARIABLES | variables, options, code)


def changes(output):
    return [int(count) for count in re.findall(r"changed=(\d+)", output)]


def sharing(host):
    return json.loads(host.run("glimpse edge status -o json"))["edge"].get("sharing")


def listeners(host):
    return host.run("ss -Hltnp sport = :9394")


@pytest.fixture(scope="module")
def cloud():
    """Replaces the fixture of conftest.py, because these tests need neither Keystone nor the image."""
    settings = f"GLIMPSE_API__LISTEN={VIP}:9292 GLIMPSE_AUTH__ALLOW_INSECURE=true GLIMPSE_CACHE__SIZE=256MiB"
    start("upstream", f'cd {STATE}; exec env -u GLIMPSE_BIN {settings} "$GLIMPSE_BIN" serve')
    until("the upstream serves", lambda: run(f"curl -fsS {UPSTREAM}/healthcheck"))
    build_deb(1)
    hosts = KollaHost("kolla1", 11), PackageHost("package1", 12)
    share_qemu()
    (STATE / "inventory").write_text("\n".join(["[compute]", *(host.inventory_line() for host in hosts)]))

    image = Image()
    for host in hosts:
        host.install_nova()
        host.boot_downloaded(image)
    return hosts


def test_installation_disturbs_nothing(cloud):
    before = cloud[0].container_starts()
    run_role()
    # Later runs use Mitogen, which is faster.
    (STATE / ".ansible.cfg").write_text(ANSIBLE_CFG)
    assert cloud[0].container_starts() == before
    for host in cloud:
        host.expect_guests_read()
        assert json.loads(host.run("glimpse edge status -o json"))["name"] == host.name


def test_next_boot_is_lazy(cloud):
    image = Image()
    for host in cloud:
        host.boot_lazily(image)


def test_only_nova_and_qemu_read_images(cloud):
    for host in cloud:
        for guest in host.guests:
            assert host.can_read(NOVA_ID, guest.image.entry)
            assert not host.can_read(STRANGER_ID, guest.image.entry)

    kolla, package = cloud
    in_view = kolla.run(f"readlink -f {kolla.guests[-1].image.entry}")
    assert in_view.startswith("/run/nova/glimpse/")
    assert not kolla.can_read(STRANGER_ID, in_view)
    for guest in package.guests:
        assert package.can_read(QEMU_ID, guest.image.entry)


def test_bind_mount_exposes_no_disk(cloud):
    host = cloud[0]
    disk = f"{INSTANCES}/{host.guests[0].name}/disk"
    assert not host.can_read(STRANGER_ID, disk)

    # The role of release 0.2.0 leaves a host like this.
    host.run("chown root /var/lib/nova; chmod 755 /var/lib/nova")
    assert host.can_read(STRANGER_ID, disk)
    run_role("--limit kolla1")
    assert not host.can_read(STRANGER_ID, disk)
    host.expect_guests_read()


def test_edge_follows_novas_configuration(cloud):
    host = cloud[0]
    config = "/etc/kolla/nova-compute/nova.conf"
    image = Image()

    def wait_for_link(exists):
        test = f"test {'' if exists else '!'} -L {image.entry}"
        until("the edge follows Nova's configuration", lambda: host.run(test) == "")

    def configure(text):
        host.write(f"{config}.new", text, 0o660)
        host.run(f"mv {config}.new {config}")

    wait_for_link(True)
    assert "hunter2" not in host.run("cat /etc/glimpse/nova.conf")
    host.run(f"rm {config}")
    wait_for_link(False)
    configure(NOVA_CONF)
    wait_for_link(True)

    configure(NOVA_CONF + "[libvirt]\nimages_type = flat\n")
    until("the status has the reason", lambda: "images_type" in host.run("glimpse edge status -o json"))
    wait_for_link(False)
    before = host.main_pids()
    configure(NOVA_CONF)
    until("the edge restarts", lambda: host.main_pids() != before)
    wait_for_link(True)
    host.boot_lazily(image)


def test_copy_has_every_option_that_the_edge_reads():
    source = (build.OPS.parent / "node/config/src/nova_settings.rs").read_text()
    script = (build.OPS / "ansible/roles/glimpse_edge/files/copy-nova-settings.sh").read_text()
    options = set(re.findall(r'"([a-z]+(?:_[a-z]+)+)"', source)) - {"image_cache"}
    assert "verify_glance_signatures" in options
    assert options <= set(re.findall(r"\w+", script))


def test_hosts_listen_for_each_other(cloud):
    until("the hosts know their addresses", lambda: all(sharing(host)["address"] for host in cloud))
    for host, other in (cloud, reversed(cloud)):
        assert sharing(other)["address"] == f"{other.address}:9394"
        host.run(f"timeout 10 bash -c ': </dev/tcp/{other.address}/9394'")


def test_second_run_changes_nothing(cloud):
    before = [host.main_pids() for host in cloud]
    assert changes(run_role()) == [0, 0]
    assert [host.main_pids() for host in cloud] == before


def test_invalid_setting_is_not_written(cloud):
    output = run_role("--limit package1", code=2, glimpse_edge_settings={"edge.nova.budget": "much"})
    assert "edge.nova.budget" in output
    assert changes(output) == [0]


def test_sharing_follows_settings_and_avoids_a_taken_port(cloud):
    host = cloud[1]
    run_role("--limit package1", glimpse_edge_settings=SETTINGS | {"edge.sharing.listen": ""})
    assert sharing(host) is None
    assert listeners(host) == ""

    # Without --accept, the program would exit when the other host checks the port.
    host.run("systemd-run --unit other systemd-socket-activate --accept --listen 9394 true")
    until("another program has the port", lambda: host.run("ss -Hltn sport = :9394 | grep ."))
    assert "Sharing stays off" in run_role("--limit package1")
    assert sharing(host) is None

    host.run("systemctl stop other")
    run_role("--limit package1", glimpse_edge_settings=SETTINGS | {"edge.sharing.group": "rack-1"})
    assert sharing(host)["group"] == "rack-1"
    assert "glimpse" in listeners(host)
    host.expect_guests_read()


def test_guests_survive_recreated_containers(cloud):
    host = cloud[0]
    before = host.container_starts()
    host.recreate_containers()
    assert set(host.container_starts()).isdisjoint(before)
    host.boot_lazily(Image())


def test_guests_survive_upgrade(cloud):
    before = [host.main_pids() for host in cloud]
    build_deb(2)
    run_role()
    image = Image()
    for host, pids in zip(cloud, before, strict=True):
        assert host.run("dpkg-query --show glimpse").endswith("0-2")
        assert set(host.main_pids()).isdisjoint(pids)
        host.boot_lazily(image)


def test_upgrade_restarts_nothing_until_the_check_passes(cloud):
    host = cloud[1]
    before = host.main_pids()
    drop_in = "/etc/systemd/system/glimpse-edge-nova.service.d/invalid.conf"
    host.run(f"mkdir -p $(dirname {drop_in})")
    host.write(drop_in, "[Service]\nEnvironment=GLIMPSE_EDGE__NOVA__BUDGET=0\n")
    build_deb(3)
    assert "edge.nova.budget" in run_role("--limit package1", code=2)
    assert host.main_pids() == before
    host.boot_lazily(Image())

    host.run(f"rm {drop_in}")
    run_role("--limit package1")
    assert set(host.main_pids()).isdisjoint(before)
    host.boot_lazily(Image())


def test_guests_survive_killed_mount(cloud):
    host = cloud[0]
    host.run("systemctl kill --kill-whom=main --signal=KILL glimpse-mount")
    host.boot_lazily(Image())


def test_guests_resume_after_reboot(cloud):
    host = cloud[0]
    # Without the units' order, libvirt would be first.
    host.write("/etc/systemd/system/glimpse-mount.service.d/slow.conf", "[Service]\nExecStartPre=sleep 10\n")
    host.run("systemctl --no-block poweroff")
    host.process.wait(300)
    # The kernel keeps its boot ID here, so the chunk maps get another.
    maps = list((STATE / host.name).glob("containers/storage/volumes/nova_compute/_data/instances/.glimpse/*/*.map"))
    assert maps
    for path in maps:
        with path.open("r+b") as file:
            file.seek(16)
            file.write(b"another boot")

    host.boot()
    until("both containers have started", lambda: host.run("pgrep -cxf 'sleep infinity'") == "2")
    host.boot_lazily(Image())


def test_package_is_removed_only_after_leaving(cloud):
    host = cloud[1]
    guest = host.guests[-1]
    refusal = host.run("systemctl stop glimpse-edge-nova; dpkg --remove glimpse", code=1)
    assert "the edge is not running" in refusal
    assert guest.name in refusal

    host.run("systemctl stop glimpse-mount; mv /etc/glimpse/edge.toml /root")
    assert "Glimpse is not removed" in host.run("dpkg --remove glimpse", code=1)
    host.run("mv /root/edge.toml /etc/glimpse")

    assert guest.name in host.run("systemctl start glimpse-edge-nova; dpkg --remove glimpse")
    host.expect_guests_read()


def test_removal_leaves_plain_files(cloud):
    before = cloud[0].container_starts()
    output = run_role(glimpse_edge_state="absent")
    assert cloud[0].guests[-1].name in output
    assert cloud[0].guests[0].name not in output
    assert cloud[0].container_starts() == before
    for host in cloud:
        host.run(f"test ! -e /usr/bin/glimpse; test ! -e /etc/glimpse/nova.conf; ! mountpoint {INSTANCES}")
        assert host.as_nova(f"cd {INSTANCES}; find _base -type l -o -type f -links +1") == ""
        host.expect_guests_read()
        for guest in host.guests:
            host.as_nova(f"cmp {guest.image.file} {guest.image.entry}")
    assert changes(run_role(glimpse_edge_state="absent")) == [0, 0]


def test_installation_after_removal(cloud):
    run_role("--limit kolla1")
    cloud[0].boot_lazily(Image())
