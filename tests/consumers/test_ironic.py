"""Ironic's image client, called as the conductor calls it during a deployment."""

import filecmp

import pytest
from cloud import User
from ironic.common import context, exception, images
from ironic.common.glance_service.image_service import GlanceImageService
from ironic.conf import CONF


@pytest.fixture(scope="module", autouse=True)
def configuration(cloud):
    path = cloud.work / "ironic.conf"
    path.write_text(cloud.login_section("glance", "service") + cloud.login_section("service_catalog", "service"))
    CONF([], project="ironic", default_config_files=[str(path)], default_config_dirs=[])


def context_of(user):
    return context.RequestContext(auth_token=user.access.auth_token, project_id=user.project)


def test_a_deployment_reads_the_kernel_and_ramdisk_of_an_image(cloud, alice, admin, tmp_path):
    kernel = admin.upload("kernel", disk_format="aki", container_format="aki", visibility="public")
    ramdisk = admin.upload("ramdisk", disk_format="ari", container_format="ari", visibility="public")
    image = admin.upload("partition", visibility="public", kernel_id=kernel, ramdisk_id=ramdisk)
    properties = images.get_image_properties(context_of(alice), image, ["kernel_id", "ramdisk_id"])
    assert properties == {"kernel_id": kernel, "ramdisk_id": ramdisk}
    assert images.download_size(context_of(alice), kernel) == cloud.raw.stat().st_size
    images.fetch(context_of(alice), f"glance://{kernel}", str(tmp_path / "kernel"))
    assert filecmp.cmp(tmp_path / "kernel", cloud.raw, shallow=False)


def test_a_disk_is_verified_by_its_hash_and_converted(cloud, alice, admin, tmp_path):
    image = admin.upload("whole disk", disk_format="qcow2", visibility="public")
    # Ironic keeps the hash among the properties, under openstacksdk's names.
    properties = images.image_show(context_of(alice), image)["properties"]
    digest = {"checksum": properties["hash_value"], "checksum_algo": properties["hash_algo"]}
    images.fetch(context_of(alice), image, str(tmp_path / "download"), **digest)
    images.image_to_raw(image, str(tmp_path / "disk"), str(tmp_path / "download"))
    assert filecmp.cmp(tmp_path / "disk", cloud.raw, shallow=False)


def test_the_conductor_uses_an_image_that_is_shared_with_its_own_project(cloud, alice):
    conductor = GlanceImageService(context=context.get_admin_context())
    image = alice.upload("for the conductor", visibility="shared")
    alice.share(image, User(cloud, "service"))
    assert conductor.show(image)["id"] == image
    assert conductor.download(image) == cloud.raw.read_bytes()


def test_refusals_become_the_exceptions_that_ironic_handles(alice, admin):
    with pytest.raises(exception.ImageUnacceptable):
        images.image_show(context_of(alice), admin.create("no data", visibility="public"))
    deleted = alice.upload("deleted")
    alice.call("DELETE", f"/v2/images/{deleted}", 204)
    with pytest.raises(exception.ImageNotFound):
        images.image_show(context_of(alice), deleted)
