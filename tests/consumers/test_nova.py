"""Nova's image client and its RBD image backend, called as nova-api and nova-compute call them."""

import filecmp
import io
import uuid

import nova.conf
import pytest
from nova import context, exception, objects

objects.register_all()

from nova.image import glance  # noqa: E402
from nova.virt import images as virt_images  # noqa: E402
from nova.virt.libvirt import imagebackend  # noqa: E402

API = glance.API()


@pytest.fixture(scope="module", autouse=True)
def configuration(cloud):
    path = cloud.work / "nova.conf"
    path.write_text(f"""
[DEFAULT]
state_path = {cloud.work}/nova
[libvirt]
images_type = rbd
images_rbd_pool = {cloud.ceph["disks"]}
images_rbd_ceph_conf = {cloud.ceph["conf"]}
rbd_user = {cloud.ceph["user"]}
{cloud.login_section("service_user", "service")}
send_service_user_token = true
""")
    nova.conf.CONF([], project="nova", default_config_files=[str(path)], default_config_dirs=[])


def context_of(user):
    roles = user.access.role_names
    return context.RequestContext(
        user.access.user_id,
        user.project,
        is_admin="admin" in roles,
        roles=roles,
        auth_token=user.access.auth_token,
        user_auth_plugin=user.session.auth,
    )


def new_disk():
    return imagebackend.Rbd(objects.Instance(uuid=str(uuid.uuid4())), "disk")


def create_snapshot_record(user, name, **properties):
    """Creates the record that nova-api makes before nova-compute uploads a snapshot."""
    properties = {"image_type": "snapshot", "user_id": user.access.user_id, **properties}
    fields = {"name": name, "is_public": False, "disk_format": "raw", "container_format": "bare"}
    return API.create(context_of(user), {**fields, "properties": properties})["id"]


def snapshot_fields(user, **more):
    """Returns the fields that the libvirt driver sends with a snapshot's data."""
    properties = {"image_location": "snapshot", "image_state": "available", "owner_id": user.project, "kernel_id": ""}
    return {"status": "active", "disk_format": "raw", "container_format": "bare", "properties": properties, **more}


def test_a_member_boots_from_a_copy_on_write_clone(cloud, alice, visible_image, tmp_path):
    disk = new_disk()
    disk.clone(context_of(alice), visible_image)
    assert cloud.rbd_parent(disk.rbd_name) == (cloud.ceph["images"], visible_image, "snap")
    cloud.rbd("export", f"{cloud.ceph['disks']}/{disk.rbd_name}", tmp_path / "disk")
    assert filecmp.cmp(tmp_path / "disk", cloud.raw, shallow=False)


def test_a_format_2_clone_outlasts_its_image(cloud, alice, tmp_path):
    image, disk = alice.upload("cloned"), f"{cloud.ceph['disks']}/{uuid.uuid4()}"
    cloud.rbd("clone", "--rbd-default-clone-format=2", f"{cloud.ceph['images']}/{image}@snap", disk)
    API.delete(context_of(alice), image)
    cloud.rbd("export", disk, tmp_path / "disk")
    assert filecmp.cmp(tmp_path / "disk", cloud.raw, shallow=False)


def test_an_image_cannot_be_deleted_until_its_format_1_clone_is_gone(alice):
    image, disk = alice.upload("in use"), new_disk()
    disk.clone(context_of(alice), image)
    with pytest.raises(exception.ImageDeleteConflict):
        API.delete(context_of(alice), image)
    disk.driver.remove_image(disk.rbd_name)
    API.delete(context_of(alice), image)
    with pytest.raises(exception.ImageNotFound):
        API.get(context_of(alice), image)


def test_an_image_in_another_store_is_copied_to_ceph_and_cloned(cloud, admin, request):
    image, disk = admin.upload("in a directory", store="files"), new_disk()
    nova.conf.CONF.set_override("images_rbd_glance_store_name", "ceph", "libvirt")
    request.addfinalizer(lambda: nova.conf.CONF.clear_override("images_rbd_glance_store_name", "libvirt"))
    disk.clone(context_of(admin), image)
    assert cloud.rbd_parent(disk.rbd_name) == (cloud.ceph["images"], image, "snap")
    # A second host that asks for the same copy must go on as well.
    new_disk().copy_to_store(context_of(admin), {"id": image})


def test_a_snapshot_made_inside_ceph_becomes_an_image_that_can_be_cloned(cloud, alice):
    base, disk = alice.upload("base"), new_disk()
    disk.clone(context_of(alice), base)
    snapshot = create_snapshot_record(alice, "direct snapshot", base_image_ref=base)
    location = disk.direct_snapshot(context_of(alice), uuid.uuid4().hex, "raw", snapshot, base)
    API.update(context_of(alice), snapshot, snapshot_fields(alice, location=location), purge_props=False)
    assert alice.wait_until_active(snapshot)["size"] == cloud.raw.stat().st_size
    assert alice.serves(snapshot, cloud.raw)

    restored = new_disk()
    restored.clone(context_of(alice), snapshot)
    assert cloud.rbd_parent(restored.rbd_name) == (cloud.ceph["images"], snapshot, "snap")


def test_a_qcow2_image_is_downloaded_and_converted(cloud, alice, admin, tmp_path):
    image = admin.upload("qcow2", disk_format="qcow2", visibility="public", hw_disk_bus="scsi", min_ram=64)
    meta = objects.ImageMeta.from_image_ref(context_of(alice), API, image)
    assert (meta.properties.hw_disk_bus, meta.min_ram, meta.size) == ("scsi", 64, cloud.qcow2.stat().st_size)
    virt_images.fetch_to_raw(context_of(alice), image, str(tmp_path / "base"))
    assert filecmp.cmp(tmp_path / "base", cloud.raw, shallow=False)


def test_a_snapshot_is_uploaded(cloud, alice):
    snapshot = create_snapshot_record(alice, "snapshot")
    with pytest.raises(exception.ImageUnacceptable):
        API.download(context_of(alice), snapshot, data=io.BytesIO())
    with cloud.qcow2.open("rb") as data:
        image = API.update(context_of(alice), snapshot, snapshot_fields(alice, disk_format="qcow2"), data)
    assert (image["status"], image["properties"]["image_type"]) == ("active", "snapshot")
    assert alice.serves(snapshot, cloud.qcow2)


def test_the_snapshot_of_a_volume_backed_server_is_an_empty_active_image(alice):
    mapping = [{"boot_index": 0, "source_type": "snapshot", "volume_size": 1, "image_id": None}]
    properties = {"bdm_v2": True, "root_device_name": "/dev/vda", "block_device_mapping": mapping}
    created = API.create(context_of(alice), {"name": "volume-backed", "size": 0, "properties": properties})
    image = API.get(context_of(alice), created["id"])
    assert (image["status"], image["size"], image["properties"]["block_device_mapping"]) == ("active", 0, mapping)


def test_an_administrators_snapshot_is_shared_with_the_servers_owner(cloud, alice, admin):
    fields = {"name": "by admin", "visibility": "shared", "disk_format": "raw", "container_format": "bare"}
    with cloud.raw.open("rb") as data:
        image = API.create(context_of(admin), {**fields, "properties": {"instance_owner": alice.project}}, data)
    assert alice.serves(image["id"], cloud.raw)


def test_backup_rotation_finds_the_backups_of_one_server(alice):
    server = str(uuid.uuid4())
    backup = {"image_type": "backup", "backup_type": "daily", "instance_uuid": server}
    made = [create_snapshot_record(alice, f"backup {number}", **backup) for number in range(3)]
    create_snapshot_record(alice, "weekly", **{**backup, "backup_type": "weekly"})
    filters = {f"property-{key}": value for key, value in backup.items()}
    found = API.get_all(context_of(alice), filters=filters, sort_key="created_at", sort_dir="desc", page_size=2)
    assert sorted(image["id"] for image in found) == sorted(made)
    times = [image["created_at"] for image in found]
    assert times == sorted(times, reverse=True)


def test_refusals_become_the_exceptions_that_nova_handles(alice, bob):
    image = alice.upload("private", protected=True)
    with pytest.raises(exception.ImageNotFound):
        API.get(context_of(bob), image)
    with pytest.raises(exception.ImageNotAuthorized):
        API.delete(context_of(alice), image)
    with pytest.raises(exception.ImageQuotaExceeded):
        API.update(context_of(alice), image, {"properties": {f"p{number}": "x" for number in range(200)}})
    alice.call("POST", f"/v2/images/{image}/actions/deactivate", 204)
    with pytest.raises(exception.ImageNotAuthorized):
        API.download(context_of(alice), image, data=io.BytesIO())
