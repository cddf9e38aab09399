"""Horizon's API layer, `openstack_dashboard.api.glance`, called as its image and metadata panels call it."""

import importlib
import os

import django
import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import RequestFactory
from glanceclient import exc


@pytest.fixture(scope="module")
def glance(cloud):
    # openstack_dashboard.settings would write a secret key into the installed package.
    (cloud.work / "horizon_settings.py").write_text(
        "from openstack_dashboard.defaults import *\n"
        "SECRET_KEY = 'for tests'\n"
        "INSTALLED_APPS = ['django.contrib.contenttypes', 'django.contrib.auth', 'openstack_auth']\n"
        "HORIZON_CONFIG = {}\n"
    )
    os.environ["DJANGO_SETTINGS_MODULE"] = "horizon_settings"
    django.setup()
    return importlib.import_module("openstack_dashboard.api.glance")


def request_of(user, page_size=20):
    """Returns a request of a user who has logged in to the dashboard."""
    auth = importlib.import_module("openstack_auth.user")
    request = RequestFactory().get("/")
    request.session = {"API_RESULT_PAGE_SIZE": page_size}
    request.user = auth.create_user_from_token(request, auth.Token(user.access), user.account["auth_url"], "RegionOne")
    return request


def test_an_image_is_uploaded_edited_deactivated_and_deleted(cloud, glance, alice):
    request = request_of(alice)
    form = {"name": "Débian 13", "disk_format": "qcow2", "description": "from the form", "min_ram": 256}
    upload = SimpleUploadedFile("disk.qcow2", cloud.qcow2.read_bytes())
    image = glance.image_create(request, data=upload, **glance.create_image_metadata(form)).id
    alice.wait_until_active(image)
    assert alice.serves(image, cloud.qcow2)

    glance.image_update(request, image, **glance.create_image_metadata({**form, "name": "edited", "protected": True}))
    glance.image_update_properties(request, image, remove_props=["description"], hw_disk_bus="scsi")
    shown = glance.image_get(request, image).to_dict()
    assert (shown["name"], shown["min_ram"], shown["is_public"]) == ("edited", 256, False)
    assert shown["properties"]["hw_disk_bus"] == "scsi" and "description" not in shown["properties"]

    glance.image_deactivate(request, image)
    assert glance.image_get(request, image).status == "deactivated"
    glance.image_reactivate(request, image)
    with pytest.raises(exc.HTTPForbidden):
        glance.image_delete(request, image)
    glance.image_update(request, image, protected=False)
    glance.image_delete(request, image)
    with pytest.raises(exc.HTTPNotFound):
        glance.image_get(request, image)


def test_an_image_is_created_from_a_location(cloud, glance, alice):
    fields = glance.create_image_metadata({"name": "from a URL"})
    image = glance.image_create(request_of(alice), location=f"{cloud.web}/disk.raw", **fields).id
    alice.wait_until_active(image)
    assert alice.serves(image, cloud.raw)


def test_the_table_pages_forward_and_back(glance, alice):
    ids = {name: alice.create(name, panel="paging") for name in "abcde"}

    def page(**options):
        images, has_more, has_previous = glance.image_list_detailed(
            request_of(alice, 2), filters={"panel": "paging"}, sort_key="name", sort_dir="asc", paginate=True, **options
        )
        return "".join(image.name for image in images), has_previous, has_more

    assert page() == ("ab", False, True)
    assert page(marker=ids["b"]) == ("cd", True, True)
    assert page(marker=ids["d"]) == ("e", True, False)
    assert page(marker=ids["e"], reversed_order=True) == ("cd", True, True)


def test_the_launch_dialog_lists_images_by_visibility(glance, alice, bob, admin):
    admin.upload("public", visibility="public", panel="launch")
    alice.upload("own", visibility="private", panel="launch")
    bob.upload("community", visibility="community", panel="launch")
    bob.share(bob.upload("shared", visibility="shared", panel="launch"), alice)

    def names(filters):
        filters = {"panel": "launch", "status": "active", **filters}
        return [image.name for image in glance.image_list_detailed(request_of(alice), filters=filters)[0]]

    assert names({"is_public": True}) == ["public"]
    assert names({"property-owner_id": alice.project}) == ["own"]
    assert names({"visibility": "community"}) == ["community"]
    assert names({"visibility": "shared"}) == ["shared"]


def test_the_form_reads_the_disk_formats_from_the_schema(glance, alice):
    formats = glance.get_image_schemas(request_of(alice))["properties"]["disk_format"]["enum"]
    assert {"raw", "qcow2", "iso", "aki"} <= set(formats)


def test_metadata_definitions_are_managed_and_offered_to_members(glance, alice, admin):
    name, request = "OS::Test::Horizon", request_of(admin)
    properties = {"disk_bus": {"title": "Disk bus", "type": "string", "enum": ["scsi", "virtio"]}}
    glance.metadefs_namespace_create(request, {"namespace": name, "visibility": "private", "properties": properties})
    glance.metadefs_namespace_add_resource_type(request, name, {"name": "OS::Glance::Image", "prefix": "hw_"})
    assert glance.metadefs_namespace_list(request_of(alice))[0] == []

    glance.metadefs_namespace_update(request, name, visibility="public")
    [offered] = glance.metadefs_namespace_full_list(request_of(alice), "OS::Glance::Image")[0]
    assert offered["properties"]["hw_disk_bus"]["enum"] == ["scsi", "virtio"]
    assert "OS::Glance::Image" in [kind["name"] for kind in glance.metadefs_resource_types_list(request)]

    glance.metadefs_namespace_remove_resource_type(request, name, "OS::Glance::Image")
    assert glance.metadefs_namespace_resource_types(request, name) == []
    glance.metadefs_namespace_delete(request, name)
    assert glance.metadefs_namespace_list(request)[0] == []
