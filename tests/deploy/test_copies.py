"""A cloud with Kolla's default volume gains two controllers by the guide, loses the first one's disk, and goes back."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import services
from hosts import run, until
from kolla_cloud import REGISTERED, Kolla
from markdown import read_page
from round_trip import guide_command, run_guide_sql
from tenant import Tenant

GUIDE = read_page("docs/deploy.md")
ADD = "Add controllers with their own disks"
GO_BACK = "Go back to one controller"
CONNECT = GUIDE.block(ADD, language="ini").text
ALL_CONTROLLERS = GUIDE.block(ADD, language="yaml").text
CHECK_COPIES = GUIDE.block(ADD, 1).text.replace("docker", "podman")
REMOVE_CONTAINER = GUIDE.block(GO_BACK).text.replace("docker", "podman")
CHECK_DOWNLOADS = GUIDE.block(GO_BACK, 1).text
# The pause in seconds before each download, which leaves CPU time for the playbook.
PAUSE = 0.4


class Images:
    """Remembers only the images' data, because each new copy changes a record's `updated_at`."""

    def __init__(self):
        self.tenant = Tenant()
        self.data = {}

    def add(self):
        """Adds three images, so that HAProxy sends the uploads to different hosts."""
        created = [self.tenant.create() for _ in range(3)]
        for image in created:
            self.data[image] = bytes(512) + os.urandom(1_500_000)
            self.tenant.upload(image, self.data[image])

    def check(self):
        for image, data in self.data.items():
            # HAProxy sends three requests in a row to different hosts.
            assert [self.tenant.download(image) == data for _ in range(3)] == [True] * 3

    @contextlib.contextmanager
    def served_throughout(self):
        """Downloads the present images in turn and without retries, and fails if one download does."""
        images = list(self.data.items())
        stop = threading.Event()

        def download():
            count = 0
            while not stop.wait(PAUSE):
                image, data = images[count % len(images)]
                is_intact = self.tenant.download(image) == data
                assert is_intact, image
                count += 1
            return count

        with ThreadPoolExecutor() as pool:
            client = pool.submit(download)
            try:
                yield
            finally:
                stop.set()
            assert client.result() >= len(images)


@pytest.fixture(scope="module")
def kolla(cloud):
    services.register_glance()
    return Kolla(REGISTERED, controllers=3)


@pytest.fixture(scope="module")
def images(cloud):
    return Images()


def wait_for_copies(kolla, images, copies):
    """Waits until the guide's check passes, and each image is on the disks of enough controllers."""

    def has_enough_files():
        listings = [host.run("podman exec glance_api ls /var/lib/glance/images").split() for host in kolla.hosts]
        return all(sum(image in listing for listing in listings) >= copies for image in images.data)

    until(f"each image is on {copies} disks", has_enough_files)
    until("doctor finds all copies", lambda: kolla.hosts[0].run(CHECK_COPIES) == "copies: OK")


def test_glance_runs_on_one_controller(kolla, images):
    # The role needs the toolbox to manage the database.
    kolla.run("deploy", tags="common,glance")
    kolla.expect_serving("uwsgi", kolla.hosts[:1])
    for host in kolla.hosts[1:]:
        assert host.run("podman ps --all --quiet --filter name=glance_api") == ""
    images.add()


def test_the_first_controller_switches(kolla, images):
    kolla.override(CONNECT)
    kolla.select_glimpse()
    kolla.run("reconfigure")
    kolla.expect_serving("glimpse", kolla.hosts[:1])
    images.check()


def test_new_controllers_copy_glances_images(kolla, images):
    kolla.globals += ALL_CONTROLLERS
    kolla.select_glimpse()
    with images.served_throughout():
        kolla.run("deploy")
    kolla.restart_haproxy()
    kolla.expect_serving("glimpse")

    images.check()
    images.add()
    wait_for_copies(kolla, images, 2)


def test_an_erased_controller_gets_its_copies_again(kolla, images):
    # The first controller had the only copy of Glance's images, and the role runs its bootstrap container there.
    erased = kolla.hosts[0]
    with images.served_throughout():
        erased.run(REMOVE_CONTAINER)
        erased.run("podman volume rm glance")
        erased.run("rm -r /etc/kolla/glance-api")
        images.add()

        kolla.run(f"deploy --limit {erased.name}")
        kolla.expect_serving("glimpse")
        wait_for_copies(kolla, images, 2)
    images.check()


def test_glance_gets_all_images_back(kolla, images):
    kolla.override(CONNECT + GUIDE.block(GO_BACK, language="ini").text)
    kolla.run("reconfigure")
    kolla.expect_serving("glimpse")
    wait_for_copies(kolla, images, 3)

    for host in kolla.hosts[1:]:
        host.run(REMOVE_CONTAINER)
    kolla.globals = kolla.globals.removesuffix(ALL_CONTROLLERS)
    kolla.override("")
    kolla.select_glance()
    kolla.run("reconfigure")
    kolla.restart_haproxy()
    kolla.expect_serving("uwsgi", kolla.hosts[:1])
    images.check()


def test_the_cleanup_leaves_glance_all_images(kolla, images):
    first = kolla.hosts[0]
    run_guide_sql("After going back", 0)
    assert first.run(guide_command("After going back", 1)).endswith("removed  true")
    run_guide_sql("After going back", 2)
    assert services.sql("show triggers from glance; show tables from glance like 'glimpse%'") == ""

    # Neither the scrubber nor the removal of the data directory may harm an image.
    find = "podman exec glance_api find /var/lib/glance -name FORMAT"
    assert first.run(find) != ""
    first.run(guide_command("After going back", 3))
    first.run(guide_command("After going back", 4))
    assert first.run(find) == ""
    images.check()
    images.add()


def check_downloads(code=0):
    login = f"OS_AUTH_URL={services.KEYSTONE} OS_USERNAME=admin OS_PASSWORD={services.PASSWORD} OS_PROJECT_NAME=admin"
    login += " OS_USER_DOMAIN_ID=default OS_PROJECT_DOMAIN_ID=default"
    return run(f'export {login} PATH="$PATH:$(dirname "$GLIMPSE_BIN")"\n{CHECK_DOWNLOADS}', code)


def test_the_download_check_notices_a_missing_file_of_a_hidden_and_deactivated_image(kolla, images):
    image = images.tenant.create(os_hidden=True)
    images.tenant.upload(image, bytes(512) + os.urandom(70_000))
    images.tenant.call("POST", f"images/{image}/actions/deactivate")
    assert check_downloads() == "all images are served"

    kolla.hosts[0].run(f"podman exec glance_api rm /var/lib/glance/images/{image}")
    # This is the exit code of xargs when a command has failed.
    assert "all images are served" not in check_downloads(code=123).splitlines()
