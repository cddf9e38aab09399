"""openstack-image-manager, with which operators keep a catalog of public images up to date."""

import datetime
import os

import pytest
import yaml
from cloud import run

NAME = "Managed Linux"
META = {
    "architecture": "x86_64",
    "hw_disk_bus": "scsi",
    "hw_rng_model": "virtio",
    "hypervisor_type": "qemu",
    "os_distro": "debian",
    "os_purpose": "generic",
    "os_version": "13",
    "provided_until": "none",
    "replace_frequency": "quarterly",
    "uuid_validity": "none",
}


@pytest.fixture
def manage(cloud, admin, tmp_path):
    """Runs the manager on a catalog with these versions of one image."""

    def manage(versions, *options):
        source = {"url": f"{cloud.web}/disk.qcow2", "build_date": datetime.date(2026, 1, 1)}
        image = {"name": NAME, "enable": True, "format": "qcow2", "login": "debian", "min_disk": 1, "min_ram": 512}
        image |= {"status": "active", "visibility": "public", "multi": True, "tags": [], "meta": META}
        image["versions"] = [{"version": version, **source} for version in versions]
        (tmp_path / "images.yml").write_text(yaml.safe_dump({"images": [image]}))
        command = [cloud.paths["automation"] / "bin/openstack-image-manager", "--images", tmp_path]
        command += ["--prefetch=never", "--import-timeout=120"]
        run(*command, *options, env=os.environ | admin.environment)

    return manage


def test_versions_are_imported_renamed_hidden_and_deleted(cloud, alice, admin, manage):
    def catalog(**filters):
        return {image["name"]: image for image in alice.find(tag="managed_by_osism", **filters)}

    manage(["20260101"])
    first = catalog()[NAME]
    assert (first["status"], first["visibility"], first["hw_disk_bus"]) == ("active", "public", "scsi")
    assert "os:debian" in first["tags"]
    assert alice.serves(first["id"], cloud.qcow2)

    manage(["20260101"])
    assert catalog() == {NAME: first}

    # The first run renames the old version, and the second finds it by its new name and hides it.
    for _ in range(2):
        manage(["20260101", "20260201"], "--use-os-hidden")
    assert {name: image["internal_version"] for name, image in catalog().items()} == {NAME: "20260201"}
    assert {name: image["id"] for name, image in catalog(os_hidden="true").items()} == {
        f"{NAME} (20260101)": first["id"]
    }

    manage(["20260201"], "--use-os-hidden", "--delete", "--yes-i-really-know-what-i-do")
    admin.call("GET", f"/v2/images/{first['id']}", 404)
    assert list(catalog()) == [NAME]


def test_an_image_is_shared_with_a_project(bob, admin, manage):
    image = admin.upload("shared by the manager", visibility="shared")
    options = ["--share-image", "shared by the manager", "--share-target", "bob"]
    manage(["1"], *options)
    assert [found["id"] for found in bob.find(name="shared by the manager")] == [image]
    manage(["1"], *options, "--share-action=del")
    bob.call("GET", f"/v2/images/{image}", 404)
