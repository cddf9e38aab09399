"""Fixtures of all programs: the cloud, two members of different projects, and an administrator."""

import os

import pytest
from cloud import Cloud, User, until


@pytest.fixture(scope="session")
def cloud():
    cloud = Cloud(os.environ["CONSUMERS_CLOUD"])
    until("both nodes are in service", lambda: cloud.nodes_in_service() == {"node-1", "node-2"})
    return cloud


@pytest.fixture(scope="session")
def alice(cloud):
    return User(cloud, "alice")


@pytest.fixture(scope="session")
def bob(cloud):
    return User(cloud, "bob")


@pytest.fixture(scope="session")
def admin(cloud):
    return User(cloud, "admin")


@pytest.fixture(params=["own", "public", "community", "shared"])
def visible_image(request, alice, bob, admin):
    """An image in Ceph that Alice can use, once for each way in which she can have that right."""
    if request.param == "own":
        return alice.upload("own")
    if request.param == "public":
        return admin.upload("public", visibility="public")
    image = bob.upload(request.param, visibility=request.param)
    if request.param == "shared":
        bob.share(image, alice)
    return image
