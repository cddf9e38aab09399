"""An operator only sets the image. The switch stops while Glance serves, or it works and loses nothing."""

import http.server
import os
import threading

import pytest
import services
from hosts import VIP, until
from kolla_cloud import REGISTERED, Kolla
from rig.web import WebServer
from round_trip import TRUST
from tenant import Tenant

# As usual under Kolla-Ansible, no scrubber runs, so Glance keeps deleted images whatever `scrub_time` says.
DELAYED_DELETE = """
[DEFAULT]
delayed_delete = true
scrub_time = 86400
"""
# The default age of what `db purge` removes is 30 days.
LONG_AGO = "utc_timestamp() - interval 100 day"
CRON_JOB = "podman exec glance_api glance-manage db purge --max_rows 1000"
DATA = bytes(512) + os.urandom(70_000)


class SlowSource(http.server.BaseHTTPRequestHandler):
    """Sends the second half of an image only when `may_finish` is set."""

    may_finish = threading.Event()

    def do_GET(self):
        half = len(DATA) // 2
        self.send_response(200)
        self.send_header("Content-Length", str(len(DATA)))
        self.end_headers()
        self.wfile.write(DATA[:half])
        self.may_finish.wait(1800)
        self.wfile.write(DATA[half:])


@pytest.fixture(scope="module")
def kolla(cloud):
    services.register_glance()
    services.sql("set global log_bin_trust_function_creators = 0")
    kolla = Kolla(REGISTERED, controllers=1)
    kolla.override(DELAYED_DELETE)
    # The role needs the toolbox to manage the database.
    kolla.run("deploy", tags="common,glance")
    kolla.expect_serving("uwsgi")
    return kolla


@pytest.fixture(scope="module")
def tenant(kolla):
    tenant = Tenant()
    tenant.check_and_change()
    tenant.import_and_stage()
    return tenant


@pytest.fixture(scope="module")
def deleted(tenant):
    """Returns an image that was deleted through Glance long ago, and whose data is still there."""
    image = tenant.create(os_distro="debian", tags=["deleted"])
    tenant.upload(image, DATA)
    tenant.call("DELETE", f"images/{image}")

    backdate = f"set deleted_at = {LONG_AGO}, updated_at = {LONG_AGO}"
    services.sql(f"update glance.images {backdate} where id = '{image}'")
    for table in ("image_locations", "image_properties", "image_tags"):
        services.sql(f"update glance.{table} {backdate} where image_id = '{image}' and deleted")
    assert status_in_database(image) == "pending_delete"
    return image


@pytest.fixture(scope="module")
def importing(tenant):
    """Returns an image that Glance goes on importing until `SlowSource.may_finish` is set."""
    # Glance imports only from the ports 80 and 443.
    WebServer(SlowSource, VIP, 80)

    image = tenant.create()
    method = {"name": "web-download", "uri": f"http://{VIP}/disk.raw"}
    tenant.call("POST", f"images/{image}/import", json={"method": method})
    running = f"select count(*) from glance.tasks where image_id = '{image}' and status = 'processing'"
    until("Glance has begun the import", lambda: services.sql(running) == "1")
    return image


def status_in_database(image):
    return services.sql(f"select status from glance.images where id = '{image}'")


def test_a_running_import_stops_the_switch_while_glance_serves(kolla, tenant, deleted, importing):
    assert services.sql(TRUST) == "0"
    before = kolla.start_times()

    kolla.select_glimpse()
    output = kolla.run("reconfigure", code=2)

    assert f"Glance is importing {importing}" in output
    assert kolla.start_times() == before
    kolla.expect_serving("uwsgi")
    tenant.check_and_change()
    SlowSource.may_finish.set()
    until("Glance finishes the import", lambda: tenant.show(importing)["status"] == "active")


def test_the_same_command_then_switches(kolla, tenant, importing):
    # The failed playbook has left the variable on.
    services.sql("set global log_bin_trust_function_creators = 0")

    kolla.run("reconfigure")

    kolla.expect_serving("glimpse")
    assert services.sql(TRUST) == "0"
    tenant.check_and_change()
    assert tenant.download(importing) == DATA


def test_the_images_that_glance_staged_are_imported(tenant):
    assert tenant.staged
    tenant.import_and_stage()


def test_an_old_deletion_can_be_undone_after_the_cron_job(kolla, tenant, deleted):
    doctor = "podman exec glance_api glimpse doctor configuration -c /etc/glance/glance-api.conf"
    assert "has not been enforced" in kolla.hosts[0].run(doctor)

    kolla.hosts[0].run(CRON_JOB)

    assert status_in_database(deleted) == "pending_delete"
    tenant.call("POST", f"images/{deleted}/actions/restore")
    record = tenant.show(deleted)
    assert (record["status"], record["os_distro"], record["tags"]) == ("active", "debian", ["deleted"])
    assert tenant.download(deleted) == DATA
    tenant.check()
