"""Cinder's image client and its RBD driver, called as cinder-api and cinder-volume call them."""

import filecmp
import uuid

import pytest
from cinder import objects

objects.register_all()

from cinder import context, exception, privsep  # noqa: E402
from cinder.common import config  # noqa: E402
from cinder.image import glance, image_utils  # noqa: E402
from cinder.volume import configuration as backend_configuration  # noqa: E402
from cinder.volume.drivers import rbd  # noqa: E402


@pytest.fixture(scope="module")
def service(cloud):
    path = cloud.work / "cinder.conf"
    path.write_text(f"""
[DEFAULT]
state_path = {cloud.work}/cinder
[ceph]
rbd_pool = {cloud.ceph["disks"]}
rbd_ceph_conf = {cloud.ceph["conf"]}
rbd_user = {cloud.ceph["user"]}
{cloud.login_section("glance", "cinder")}
{cloud.login_section("service_user", "service")}
send_service_user_token = true
""")
    config.CONF([], project="cinder", default_config_files=[str(path)], default_config_dirs=[])
    # The format inspector runs in this process instead of a helper that sudo starts.
    privsep.sys_admin_pctxt.set_client_mode(False)
    return glance.get_default_image_service()


def context_of(user):
    endpoints = [{"region": "RegionOne", "publicURL": user.cloud.endpoint}]
    return context.RequestContext(
        user.access.user_id,
        user.project,
        is_admin=False,
        roles=user.access.role_names,
        auth_token=user.access.auth_token,
        service_catalog=[{"type": "image", "name": "glance", "endpoints": endpoints}],
        user_auth_plugin=user.session.auth,
    )


def test_a_volume_is_a_copy_on_write_clone_of_the_image(cloud, service, alice, visible_image):
    driver = rbd.RBDDriver(configuration=backend_configuration.Configuration(rbd.RBD_OPTS, config_group="ceph"))
    driver.do_setup(context_of(alice))
    volume = objects.Volume(id=str(uuid.uuid4()), _name_id=None, size=1, volume_type=None)
    location = service.get_location(context_of(alice), visible_image)
    image = service.show(context_of(alice), visible_image)
    _, cloned = driver.clone_image(context_of(alice), volume, location, image, service)
    assert cloned, location
    assert cloud.rbd_parent(volume.name) == (cloud.ceph["images"], visible_image, "snap")


def test_a_qcow2_image_is_written_to_a_volume(cloud, service, alice, admin, tmp_path):
    image = admin.upload("qcow2", disk_format="qcow2", visibility="public", hw_disk_bus="scsi")
    shown = service.show(context_of(alice), image)
    assert (shown["virtual_size"], shown["properties"]["hw_disk_bus"]) == (cloud.raw.stat().st_size, "scsi")
    volume = tmp_path / "volume"
    image_utils.fetch_to_raw(context_of(alice), service, image, str(volume), "1M", size=1, run_as_root=False)
    assert filecmp.cmp(volume, cloud.raw, shallow=False)


def test_a_volume_is_uploaded_to_the_store_that_its_type_names(cloud, service, alice):
    stores = service.get_stores(context_of(alice))["stores"]
    assert {store["id"]: store.get("read-only") for store in stores} == {"ceph": None, "files": None, "web": "true"}
    fields = {"name": "volume", "disk_format": "raw", "container_format": "bare", "visibility": "private"}
    image = service.create(context_of(alice), {**fields, "properties": {"os_distro": "debian"}})
    image_utils.upload_volume(
        context_of(alice), service, image, str(cloud.raw), run_as_root=False, store_id="files", base_image_ref="base"
    )
    shown = alice.show(image["id"])
    assert (shown["status"], shown["stores"], shown["os_distro"]) == ("active", "files", "debian")
    assert alice.serves(image["id"], cloud.raw)


def test_a_location_is_added_with_the_service_account(cloud, service, alice):
    image = alice.create("by location")
    service.add_location(context_of(alice), image, f"{cloud.web}/disk.raw", {})
    assert alice.wait_until_active(image)["stores"] == "web"
    assert alice.serves(image, cloud.raw)


def test_an_image_is_visible_once_it_is_shared(service, alice, bob):
    image = bob.upload("for a volume", visibility="shared")
    with pytest.raises(exception.ImageNotFound):
        service.show(context_of(alice), image)
    bob.share(image, alice)
    assert [found["id"] for found in service.detail(context_of(alice), filters={"name": "for a volume"})] == [image]
    assert [member["member_id"] for member in service.list_members(context_of(bob), image)] == [alice.project]
