"""The odd rows and files that old releases, upgrades and hand edits leave.

Each function changes one active image that Glance has uploaded to the main store, while no service runs.
"""

import hashlib
import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from cloud import CAN_ENCRYPT, Cloud, Image
from database import Row
from rig.ports import free_port
from stores import FileStore, S3Store, SwiftStore

if CAN_ENCRYPT:
    from glance.common import crypt

Edit = Callable[[Cloud, Image], None]


def days_ago(days: int) -> str:
    return (datetime.now(UTC) - timedelta(days=days)).strftime("%Y-%m-%d %H:%M:%S")


def location_url(cloud: Cloud, row: Row) -> str:
    return str(crypt.urlsafe_decrypt(cloud.key, row["value"]) if cloud.key else row["value"])


def first_url(cloud: Cloud, image: Image) -> str:
    return location_url(cloud, cloud.database.locations(image.id)[0])


def set_location(cloud: Cloud, image: Image, url: str = "", **columns: object) -> None:
    if url:
        columns["value"] = crypt.urlsafe_encrypt(cloud.key, url, 64) if cloud.key else url
    cloud.database.update("image_locations", cloud.database.locations(image.id)[0]["id"], **columns)


def add_row(cloud: Cloud, table: str, image: Image, deleted: bool = False, **columns: object) -> None:
    times = {"created_at": days_ago(900), "updated_at": days_ago(800), "deleted_at": days_ago(800) if deleted else None}
    cloud.database.insert(table, {"image_id": image.id, "deleted": deleted, **times, **columns})


def image_columns(**columns: object) -> Edit:
    return lambda cloud, image: cloud.database.update("images", image.id, **columns)


def location_metadata(metadata: object) -> Edit:
    return lambda cloud, image: set_location(cloud, image, meta_data=json.dumps(metadata))


def null_metadata(cloud: Cloud, image: Image) -> None:
    # With several stores, one NULL makes every list of Glance fail, so no running cloud has it.
    set_location(cloud, image, meta_data="{}" if cloud.multi_store else None)


def size_off_by(difference: int) -> Edit:
    return lambda cloud, image: cloud.database.update("images", image.id, size=len(image.data) + difference)


def sha256(cloud: Cloud, image: Image) -> None:
    cloud.database.update(
        "images", image.id, os_hash_algo="sha256", os_hash_value=hashlib.sha256(image.data).hexdigest()
    )


def upper_case_md5(cloud: Cloud, image: Image) -> None:
    checksum = hashlib.md5(image.data).hexdigest().upper()
    cloud.database.update("images", image.id, checksum=checksum, os_hash_algo=None, os_hash_value=None)


def duplicate_location(cloud: Cloud, image: Image) -> None:
    cloud.database.insert("image_locations", cloud.database.locations(image.id)[0] | {"id": None})


def dead_first_location(cloud: Cloud, image: Image) -> None:
    duplicate_location(cloud, image)
    set_location(cloud, image, first_url(cloud, image).replace(image.id, cloud.new_id()))


def unreachable_first_location(cloud: Cloud, image: Image) -> None:
    duplicate_location(cloud, image)
    metadata = {"store": "web"} if cloud.multi_store else {}
    set_location(cloud, image, f"http://127.0.0.1:{free_port()}/{image.id}", meta_data=json.dumps(metadata))


def deleted_first_location(cloud: Cloud, image: Image) -> None:
    """The soft-deleted row names the same object as the live one."""
    duplicate_location(cloud, image)
    set_location(cloud, image, status="deleted", deleted=True, deleted_at=days_ago(400))


def no_location(cloud: Cloud, image: Image) -> None:
    cloud.database.run("delete from image_locations where image_id = ?", image.id)


def missing_data(cloud: Cloud, image: Image) -> None:
    cloud.store.remove(image.id)


def renamed_object(cloud: Cloud, image: Image) -> None:
    name = f"restored-{image.id}.img"
    cloud.store.put(name, image.data)
    set_location(cloud, image, first_url(cloud, image).replace(image.id, name))


def object_of_deleted_image(cloud: Cloud, image: Image) -> None:
    """An image was deleted by hand, and its data was registered under this image's ID."""
    old_id = cloud.new_id()
    deletion = {"id": old_id, "status": "deleted", "deleted": True, "deleted_at": days_ago(400)}
    cloud.database.insert("images", cloud.database.image(image.id) | deletion)
    cloud.store.put(old_id, image.data)
    set_location(cloud, image, first_url(cloud, image).replace(image.id, old_id))


def soft_deleted_rows(cloud: Cloud, image: Image) -> None:
    add_row(cloud, "image_properties", image, deleted=True, name="hw_disk_bus", value="ide")
    add_row(cloud, "image_tags", image, deleted=True, value="edited")
    for project in ("alpha", "beta"):
        member = cloud.lab.keystone.projects[project]
        add_row(cloud, "image_members", image, deleted=True, member=member, can_share=False, status="accepted")


def odd_members(cloud: Cloud, image: Image) -> None:
    for member in (cloud.lab.keystone.projects[image.owner], "a project name"):
        add_row(cloud, "image_members", image, member=member, can_share=True, status="accepted")


def odd_properties(cloud: Cloud, image: Image) -> None:
    properties = {"unset": None, "empty": "", "kernel_id": "None", "a/b ~c": "\x01\r\n", "long": "é" * 20_000}
    for name, value in properties.items():
        add_row(cloud, "image_properties", image, name=name, value=value)


def properties_named_like_attributes(cloud: Cloud, image: Image) -> None:
    """Version 1 of the API accepted any name."""
    for name in ("size", "owner", "protected", "location", "is_public", "os_hash_value"):
        add_row(cloud, "image_properties", image, name=name, value="from version 1")


def odd_tags(cloud: Cloud, image: Image) -> None:
    for tag in ("twice", "twice", "Twice", "a,b", " "):
        add_row(cloud, "image_tags", image, value=tag)


def killed(cloud: Cloud, image: Image) -> None:
    no_location(cloud, image)
    cloud.database.update("images", image.id, status="killed", checksum=None, os_hash_algo=None, os_hash_value=None)


def stray_objects(cloud: Cloud, image: Image) -> None:
    for name in (cloud.new_id(), f"{image.id}.bak", "notes.txt"):
        cloud.store.put(name, image.data)


def symbolic_link(cloud: Cloud, image: Image) -> None:
    assert isinstance(cloud.store, FileStore)
    path = cloud.store.folder / image.id
    path.symlink_to(path.rename(cloud.folder / f"moved-{image.id}"))


def doubled_slash(cloud: Cloud, image: Image) -> None:
    set_location(cloud, image, first_url(cloud, image).replace(f"/{image.id}", f"//{image.id}"))


def former_directory(cloud: Cloud, image: Image) -> None:
    """`filesystem_store_datadir` has changed since the upload."""
    former = FileStore(cloud.folder / "former")
    set_location(cloud, image, former.put(image.id, image.data))
    cloud.store.remove(image.id)


def short_rbd_url(cloud: Cloud, image: Image) -> None:
    set_location(cloud, image, f"rbd://{image.id}")


def former_fsid(cloud: Cloud, image: Image) -> None:
    """The pool was copied to a new Ceph cluster."""
    set_location(cloud, image, f"rbd://{cloud.new_id()}/images/{image.id}/snap")


def s3_url(scheme: str, keys: str = "") -> Edit:
    def edit(cloud: Cloud, image: Image) -> None:
        store = cloud.store
        assert isinstance(store, S3Store)
        set_location(cloud, image, f"{scheme}://{keys or store.keys}@{store.host}/{store.bucket}/{image.id}")

    return edit


def swift_credentials(cloud: Cloud, image: Image) -> None:
    assert isinstance(cloud.store, SwiftStore)
    set_location(cloud, image, cloud.store.url_with_credentials(image.id))


def former_swift_password(cloud: Cloud, image: Image) -> None:
    assert isinstance(cloud.store, SwiftStore)
    set_location(cloud, image, cloud.store.url_with_credentials(image.id, "former"))


def by_name(*edits: Edit) -> dict[str, Edit]:
    return {edit.__name__: edit for edit in edits}


FOR_ANY_STORE: dict[str, Edit] = {
    "no_hashes": image_columns(checksum=None, os_hash_algo=None, os_hash_value=None, virtual_size=None),
    "only_md5": image_columns(os_hash_algo=None, os_hash_value=None),
    "empty_checksum": image_columns(checksum="", os_hash_algo=None, os_hash_value=None),
    "wrong_hashes": image_columns(checksum="0" * 32, os_hash_value="0" * 128),
    "upper_case_id": lambda cloud, image: None,  # The client has chosen the ID.
    "null_size": image_columns(size=None),
    "zero_size": image_columns(size=0),
    "size_too_small": size_off_by(-1),
    "size_too_large": size_off_by(512),
    "null_columns": image_columns(name=None, owner=None, updated_at=None),
    "null_formats": image_columns(disk_format=None, container_format=None),
    "unknown_formats": image_columns(disk_format="qed", container_format="tar"),
    "empty_metadata": location_metadata({"note": "no store"}),
    "null_metadata": null_metadata,
    "backend_in_metadata": location_metadata({"backend": "main"}),
    "renamed_store": location_metadata({"store": "former"}),
} | by_name(
    sha256,
    upper_case_md5,
    duplicate_location,
    dead_first_location,
    unreachable_first_location,
    deleted_first_location,
    no_location,
    missing_data,
    renamed_object,
    object_of_deleted_image,
    soft_deleted_rows,
    odd_members,
    odd_properties,
    properties_named_like_attributes,
    odd_tags,
    killed,
    stray_objects,
)

FOR_STORE: dict[str, dict[str, Edit]] = {
    "file": by_name(symbolic_link, doubled_slash, former_directory),
    "rbd": by_name(short_rbd_url, former_fsid),
    "s3": {
        "s3_keys": s3_url("s3"),
        "s3_http_scheme": s3_url("s3+http"),
        "rotated_s3_keys": s3_url("s3", "old:revoked"),
    },
    "swift": by_name(swift_credentials, former_swift_password),
}


def backdate_deletion(cloud: Cloud, image: Image, days: int) -> None:
    cloud.database.update("images", image.id, deleted_at=days_ago(days), updated_at=days_ago(days))
    for row in cloud.database.locations(image.id):
        cloud.database.update("image_locations", row["id"], deleted_at=days_ago(days), updated_at=days_ago(days))
