"""Starts the cloud, and gives each scenario one without servers and images."""

import controller
import pytest
from api import EDGE, Client
from machines import EVENTLET, THREADING, Host


def pytest_addoption(parser):
    parser.addoption("--full", action="store_true", help="run every combination of image and concurrency backend")
    parser.addoption("--upgrade-from", default="/srv/bin/glimpse", help="absolute path of the binary to upgrade from")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if not config.getoption("--full"):
        items[:] = [item for item in items if not item.get_closest_marker("full")]


def pytest_runtest_logreport(report):
    """Shows a failure at once, because the remaining scenarios take many minutes."""
    if report.failed:
        print(f"\n{report.longreprtext}")


def pytest_make_parametrize_id(val):
    return val.name if isinstance(val, Host) else None


@pytest.fixture(scope="session")
def cloud():
    controller.start()
    # Nova asks Cinder for attachments at every reboot, also for a server without volumes.
    controller.start_cinder()


@pytest.fixture
def admin(cloud):
    """Cleans up before a scenario and not after it, so that a cloud that was kept shows the last failure."""
    client = Client("admin")
    for host in (THREADING, EVENTLET):
        host.restore_link()
        host.start_glimpse()
        host.start_nova()
    client.delete_servers()
    client.delete_images()
    client.set_catalog(EDGE)
    return Client("admin")
