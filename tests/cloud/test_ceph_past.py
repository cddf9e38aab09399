"""A cloud that has long run on Glance and Ceph switches to Glimpse, and its operator turns on clones.

The operator does only what docs/ceph.md and `glimpse doctor clones` say. The same jobs run before and after.
"""

import contextlib
import json
import os
import re
import shutil
from pathlib import Path

import ceph_cluster
import controller
import pytest
import rbd
from api import GLANCE, Client, guest_files
from ceph_cluster import ADMIN_CONF, CEPH, PAST_CONFIG, SERVICES, open_disk, raw_copies
from machines import CONTROL, EVENTLET, STATE, THREADING, until
from on_ceph import (
    CINDER_FILE,
    SECOND_CINDER_FILE,
    create_volume,
    delete_volume,
    nova_on_ceph,
    restart_cinder_api,
    restart_cinder_volume,
    volume_types,
    wait_until_available,
)

ORDINARY, VERIFYING = THREADING, EVENTLET
BACKENDS = ("ceph", "mirrored", "share")
PERCENT_FULL, NEARFULL = 80, 85
# Under Glance, Cinder had no login for the Image API.
PAST_CINDER = f"[DEFAULT]\nenabled_backends = {','.join(BACKENDS)}\n[glance]\nauth_type =\n"
# What the operator puts in the place of the command's placeholders.
PLACEHOLDERS = {"IMAGE_API_URL": GLANCE, "KEYSTONE_URL": "http://control:5000/v3", "PASSWORD": "secret"}


def ceph(command):
    return json.loads(CONTROL.run(f"{CEPH} {command} -f json"))


def osd_usage():
    (osd,) = ceph("osd df")["nodes"]
    return osd


@contextlib.contextmanager
def filled(cluster):
    """Fills Ceph as other tenants' data would."""
    CONTROL.run(f"{CEPH} osd pool create others 8")
    try:
        CONTROL.run(f"{CEPH} osd pool application enable others rbd")
        osd, block = osd_usage(), os.urandom(4 << 20)
        with cluster.open_ioctx("others") as pool:
            for number in range((osd["kb"] * PERCENT_FULL // 100 - osd["kb_used"]) // 4096):
                pool.write_full(str(number), block)
        until("Ceph reports that it is filled", lambda: osd_usage()["utilization"] > PERCENT_FULL - 1, interval=2)
        yield
    finally:
        CONTROL.run(f"{CEPH} osd pool rm others others --yes-i-really-really-mean-it")


def start_new_glance():
    # Both use the same port.
    CONTROL.stop("glance")
    controller.sql("drop database if exists glance_past")
    controller.sql("create database glance_past character set utf8")
    shutil.rmtree(STATE / "glance-past", ignore_errors=True)
    shutil.copy("/etc/glance/glance-api-paste.ini", PAST_CONFIG.parent)
    CONTROL.run(f"glance-manage --config-file {PAST_CONFIG} db_sync")
    SERVICES.start("past-glance")
    SERVICES.wait_for_port("past-glance", 9293)


@pytest.fixture
def past(admin):
    """Yields Ceph, and the file with each host's settings."""
    with (
        ceph_cluster.running() as cluster,
        nova_on_ceph(ORDINARY, "") as ordinary_file,
        nova_on_ceph(VERIFYING, "[glance]\nverify_glance_signatures = true\n") as verifying_file,
        volume_types(admin, *BACKENDS),
    ):
        start_new_glance()
        admin.set_catalog(GLANCE)
        restart_cinder_api()
        CONTROL.run(f"rbd --conf {ADMIN_CONF} mirror pool enable volumes image")
        CINDER_FILE.write_text(PAST_CINDER)
        restart_cinder_volume(admin, "ceph-cinder-volume", *BACKENDS)
        with filled(cluster):
            yield cluster, {ORDINARY: ordinary_file, VERIFYING: verifying_file}
            # Only these nova-computes can remove their disks.
            admin.delete_servers()


class Jobs:
    """What the tenants do with two unsigned images of the same disk. Each job checks its own result."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.admin, self.user = Client("admin", GLANCE), Client(image_service=GLANCE)
        with guest_files() as folder:
            CONTROL.run(f"qemu-img convert -c -f raw -O qcow2 {folder}/disk.raw {folder}/disk.qcow2")
            self.disk = (folder / "disk.raw").read_bytes()
            self.images = {kind: self.admin.upload(folder / f"disk.{kind}", kind) for kind in ("qcow2", "raw")}

    def run_all(self):
        """Returns the parent of each disk that is a clone, by the job's name."""
        parents = {}
        for kind, image in self.images.items():
            parents[f"server from {kind}"] = self.boot(image)
            self.assert_signature_is_required(image)
            for backend in BACKENDS:
                parents[f"{backend} volume from {kind}"] = self.make_volume(image, backend)
            assert osd_usage()["utilization"] < NEARFULL
        return {job: parent for job, parent in parents.items() if parent}

    def parent_of(self, path):
        with open_disk(self.cluster, path) as disk, contextlib.suppress(rbd.ImageNotFound):
            return disk.get_parent_image_spec()["image_name"]
        return None

    def start_server(self, image):
        self.admin.schedule_on(ORDINARY)
        server = self.user.create_server(image)
        server.wait_for_boot(ORDINARY)
        return server

    def delete_server(self, server):
        url = f"/servers/{server.id}"
        self.user.compute.delete(url)
        until("the server is deleted", lambda: self.user.compute.get(url, raise_exc=False).status_code == 404)

    def boot(self, image):
        server = self.start_server(image)
        server.verify_disk(ORDINARY)
        parent = self.parent_of(f"vms/{server.id}_disk")
        self.delete_server(server)
        return parent

    def assert_signature_is_required(self, image):
        self.admin.schedule_on(VERIFYING)
        server = self.user.create_server(image)
        record = server.wait_for("ACTIVE", "ERROR")
        assert record["status"] == "ERROR" and "signature" in record["fault"]["message"].lower(), record
        self.delete_server(server)

    def assert_volume_has_disk(self, volume, backend):
        if backend == "share":
            with Path(f"/srv/volumes/volume-{volume}").open("rb") as file:
                is_equal = file.read(len(self.disk)) == self.disk
        else:
            with open_disk(self.cluster, f"volumes/volume-{volume}") as disk:
                is_equal = disk.read(0, len(self.disk)) == self.disk
        assert is_equal, f"the volume on {backend} differs from the image"

    def make_volume(self, image, backend):
        volume = create_volume(self.user, image, backend)
        self.assert_volume_has_disk(volume, backend)
        parent = None if backend == "share" else self.parent_of(f"volumes/volume-{volume}")

        record = self.user.volume.get(f"/volumes/{volume}").json()["volume"]
        if backend == "ceph":
            version = {"OpenStack-API-Version": "volume 3.68"}
            self.user.volume.post(
                f"/volumes/{volume}/action", json={"os-reimage": {"image_id": image}}, headers=version
            )
            wait_until_available(self.user, "volume", volume)
            self.assert_volume_has_disk(volume, backend)
        else:
            # Under /raw, this backend would have needed space for the whole virtual size.
            assert self.images[record["volume_image_metadata"]["disk_format"]] == image
        assert (record["replication_status"] == "enabled") == (backend == "mirrored")

        delete_volume(self.user, volume)
        return parent


def switch_to_glimpse():
    CONTROL.run(f"glimpse glance-manage db_sync --config {PAST_CONFIG}")
    CONTROL.run(f"glimpse check --config {PAST_CONFIG}")
    SERVICES.stop("past-glance")
    SERVICES.start("past-node")
    SERVICES.wait_for_port("past-node", 9293)


def ask_doctor(machine, service, options=""):
    report = json.loads(machine.run(f"glimpse doctor clones -o json {options}"))
    (advice,) = [advice for advice in report["services"] if advice["service"] == service]
    return advice


def add_lines(file, advice):
    text = "".join(f"{line}\n" for line in advice["lines"])
    for placeholder, value in PLACEHOLDERS.items():
        text = text.replace(placeholder, value)
    file.write_text(file.read_text() + text)


def follow_advice_for_nova(host, file):
    """Returns whether /raw is safe on the host."""
    advice = ask_doctor(host, "nova-compute")
    if advice["safe"]:
        add_lines(file, advice)
        host.stop("nova-compute")
        for path in advice["files_to_remove"]:
            host.run(f"rm {path}")
        host.start_nova()
        assert ask_doctor(host, "nova-compute")["obstacles"] == []
    return advice["safe"]


def follow_advice_for_cinder(admin):
    """The command refuses /raw for the cinder-volume that has all backends, and says how to split it."""
    first = " ".join(f"--cinder-config /etc/cinder/{name}.conf" for name in ("cinder", "ceph", "scenario"))
    second = f"{first} --cinder-config {SECOND_CINDER_FILE}"
    advice = ask_doctor(CONTROL, "cinder-volume", first)
    assert not advice["safe"]
    kept, moved = re.findall(r"`enabled_backends = (\S+)`", " ".join(advice["obstacles"]))

    CINDER_FILE.write_text(f"{PAST_CINDER}[DEFAULT]\nenabled_backends = {kept}\n")
    SECOND_CINDER_FILE.write_text(f"[DEFAULT]\nenabled_backends = {moved}\n")
    add_lines(SECOND_CINDER_FILE, ask_doctor(CONTROL, "cinder-volume", second))
    assert ask_doctor(CONTROL, "cinder-volume", second)["obstacles"] == []

    restart_cinder_volume(admin, "ceph-cinder-volume", *kept.split(","))
    restart_cinder_volume(admin, "second-cinder-volume", *moved.split(","))


def test_turning_on_clones_harms_nothing_in_a_used_cloud(past):
    cluster, files = past
    jobs = Jobs(cluster)
    qcow2, raw = jobs.images["qcow2"], jobs.images["raw"]
    old_server = jobs.start_server(qcow2)
    old_volume = create_volume(jobs.user, qcow2, "ceph")
    assert jobs.run_all() == {}
    assert ORDINARY.cache_entry(qcow2).is_file() and ORDINARY.cache_entry(raw).is_file()
    old_warnings = set(ceph("health")["checks"])

    switch_to_glimpse()
    assert [follow_advice_for_nova(host, file) for host, file in files.items()] == [True, False]
    follow_advice_for_cinder(jobs.admin)
    assert raw_copies(cluster, qcow2) == []

    parents = jobs.run_all()
    (copy,) = raw_copies(cluster, qcow2)
    assert parents == {
        "server from qcow2": copy,
        "ceph volume from qcow2": copy,
        "server from raw": raw,
        "ceph volume from raw": raw,
    }

    # This server has lost its file in Nova's cache, and this volume has changed its cinder-volume.
    old_server.act("reboot", type="HARD")
    old_server.wait_for_boot(ORDINARY, 2)
    old_server.verify_disk(ORDINARY)
    jobs.assert_volume_has_disk(old_volume, "ceph")
    delete_volume(jobs.user, old_volume)

    warnings = set(ceph("health")["checks"])
    assert warnings <= old_warnings and not any("FULL" in warning for warning in warnings)
