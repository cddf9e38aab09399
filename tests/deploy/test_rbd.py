"""Kolla-Ansible with Ceph, backend TLS from a private CA, and the role's rolling upgrade."""

import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor

import clones
import pytest
import services
from build import write
from clones import run_ceph
from hosts import GLIMPSE_ARCHIVE, GLIMPSE_IMAGE, STATE, run, shared_podman, start, until
from kolla_cloud import CONFIG, REGISTERED, SHARED_FILES, Kolla
from markdown import read_page
from round_trip import ALLOW_WEB_SERVER, CLEANUP_LOG, GUIDE, Switch, UpgradeAndGoBack, guide_command, inline_command
from tenant import Tenant

SETTINGS = {
    "glance_backend_ceph": True,
    # Tempest needs a second store that it can write to. Ceph is the default one.
    "glance_backend_file": True,
    "ceph_glance_user": "image",
    "glance_enable_rolling_upgrade": True,
    "kolla_enable_tls_backend": True,
    "kolla_copy_ca_into_containers": True,
    "haproxy_backend_cacert": "root.crt",
}
REGISTRY = "127.0.0.1:5001"
REGISTRY_CONF = f"""
version: 0.1
http: {{addr: "{REGISTRY}"}}
storage: {{filesystem: {{rootdirectory: {STATE}/registry}}}}
"""
# Longer than the 60 seconds after which Kolla's own unit kills the container.
UPLOAD_SECONDS = 70
DISK = STATE / "disk.raw"


def prepare_ceph():
    ceph = services.start_ceph()
    write(CONFIG / "config/glance/ceph.conf", re.sub("keyring.*", "", (ceph / "client.conf").read_text()))
    write(CONFIG / "config/glance/ceph.client.image.keyring", (ceph / "client.image.keyring").read_text())


def test_the_guide_copies_the_image_to_a_registry(cloud):
    write(STATE / "registry.yml", REGISTRY_CONF)
    write(STATE / ".config/containers/registries.conf", f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    start("registry", f"exec docker-registry serve {STATE}/registry.yml")
    until("the registry starts", lambda: run(f"curl -fsS http://{REGISTRY}/v2/"))

    command = read_page("docs/install.md").block("Run a container").text.replace("registry.example.org", REGISTRY)
    run(re.sub(r"glimpse-\S+\.oci\.tar", str(GLIMPSE_ARCHIVE), command))
    name = re.search(r"registry\.example\.org(\S+)", GUIDE.block("Kolla-Ansible", language="yaml").text)[1]
    manifest = json.loads(run(f"skopeo inspect --raw docker://{REGISTRY}{name}"))
    assert manifest["config"]["digest"] == "sha256:" + shared_podman(f"inspect -f '{{{{.Id}}}}' {GLIMPSE_IMAGE}")


class WhileGlimpseServes(Switch):
    def test_the_guides_settings_lead_to_a_raw_copy(self, kolla, tenant):
        DISK.write_bytes(bytes(512) + os.urandom(2**20 - 512))
        run(f"qemu-img convert -f raw -O qcow2 {DISK} {STATE}/disk.qcow2")
        image = tenant.create(disk_format="qcow2")
        tenant.upload(image, (STATE / "disk.qcow2").read_bytes())

        cinder, nova = clones.configure(kolla)
        assert nova["glance"]["api_servers"] == ""
        by_cinder = clones.find_snapshot(image, cinder["DEFAULT"]["glance_api_servers"], cinder["glance"])
        by_nova = clones.find_snapshot(image, nova["glance"]["endpoint_override"], nova["service_user"])
        assert by_cinder == by_nova
        run_ceph(f"""
            ceph osd set-require-min-compat-client mimic
            ceph osd pool create vms 8
            rbd pool init vms
            rbd clone {by_nova} vms/disk
            rbd export vms/disk - | cmp - {DISK}
        """)

    def test_the_guides_capabilities_let_nova_write_snapshots(self):
        keyring = STATE / "nova.keyring"
        pools = "profile rbd pool=vms, profile rbd-read-only pool=images"
        run_ceph(f"ceph auth get-or-create client.nova mon 'profile rbd' osd '{pools}' -o {keyring}")
        copy = f"rbd --id nova --keyring {keyring} cp vms/disk images/snapshot"
        assert "Operation not permitted" in run_ceph(copy, code=1)

        run_ceph(clones.GUIDE.block("Snapshot servers inside Ceph").text)
        run_ceph(f"{copy}; rbd export images/snapshot - | cmp - {DISK}")

    def test_the_guides_override_lets_a_long_upload_finish(self, kolla, tenant):
        """Leaves the controller stopped, as the guide does before an upgrade."""
        host = kolla.hosts[0]
        # `systemctl edit` needs a terminal, and writes this file.
        unit = inline_command(GUIDE, "systemctl edit ").split()[-1]
        override = GUIDE.block("Restart without failing uploads", language="ini").text.replace("docker", "podman")
        host.write(f"/etc/systemd/system/{unit}.service.d/override.conf", override)
        host.run("systemctl daemon-reload")

        image, piece = tenant.create(), bytes(512) + os.urandom(70_000)

        def send_slowly():
            for _ in range(UPLOAD_SECONDS):
                yield piece
                time.sleep(1)

        direct = Tenant(f"https://{host.address}:9292", str(CONFIG / "certificates/ca/root.crt"))
        with ThreadPoolExecutor() as pool:
            upload = pool.submit(direct.upload, image, send_slowly())
            until("the upload starts", lambda: upload.done() or tenant.show(image)["status"] == "saving")
            started = time.monotonic()
            host.run(inline_command(GUIDE, "systemctl stop "))
            waited = time.monotonic() - started
            upload.result()
        assert waited > 60
        assert host.run("podman inspect --format '{{.State.Status}} {{.State.ExitCode}}' glance_api") == "exited 0"
        assert tenant.download(image) == piece * UPLOAD_SECONDS


class TestCephAndTls(UpgradeAndGoBack, WhileGlimpseServes):
    findings = UpgradeAndGoBack.findings | {"raw_view", "raw_copies"}

    @pytest.fixture(scope="class")
    def kolla(self, cloud):
        services.register_glance()
        prepare_ceph()
        kolla = Kolla(REGISTERED | SHARED_FILES | SETTINGS)
        kolla.override(ALLOW_WEB_SERVER)
        services.issue_certificate(CONFIG / "certificates", kolla.hosts)
        return kolla

    def test_the_guide_removes_the_raw_copies(self, kolla):
        assert "glimpse store raw-copies --remove all" in CLEANUP_LOG.read_text()
        assert "glimpse_raw." in run_ceph("rbd ls images")
        kolla.hosts[0].run(guide_command("After going back", 5))
        assert "glimpse_raw." not in run_ceph("rbd ls images")
        run_ceph(f"rbd export vms/disk - | cmp - {DISK}")

    def test_the_guide_removes_the_override(self, kolla):
        show = "systemctl show --property=ExecStop kolla-glance_api-container"
        assert "-t 3700" in kolla.hosts[0].run(show)
        kolla.hosts[0].run(inline_command(GUIDE, "systemctl revert "))
        assert "-t 60" in kolla.hosts[0].run(show)
