"""A first deployment with Glimpse, with Kolla's default volume. The role creates the database and Glance's user."""

import pytest
import services
from hosts import until
from kolla_cloud import Kolla
from markdown import read_page
from tenant import Tenant

GUIDE = read_page("docs/deploy.md")
LOG = "/var/log/kolla/glance/glance-api.log"
# Saves time once the role has registered Glance.
RECONFIGURE = """reconfigure -e '{"glance_ks_services": [], "glance_ks_users": []}'"""


@pytest.fixture(scope="module")
def kolla(cloud):
    return Kolla({}, controllers=1)


@pytest.fixture(scope="module")
def tenant(cloud):
    return Tenant()


def test_deploy_needs_no_glance(kolla, tenant):
    kolla.select_glimpse()
    kolla.override(GUIDE.block("Settings and commands", language="ini").text)
    kolla.run("deploy", tags="common,glance")
    kolla.expect_serving("glimpse")
    assert services.sql("select @@log_bin_trust_function_creators") == "0"
    tenant.check_and_change()


def test_the_guides_commands_reach_the_node(kolla):
    kolla.hosts[0].run(GUIDE.block("Kolla-Ansible", 1).text.replace("docker", "podman"))


def test_fluentd_can_read_who_deleted_an_image(kolla, tenant):
    image = tenant.create()
    tenant.call("DELETE", f"images/{image}")
    search = f"podman exec --user fluentd glance_api grep {image} {LOG} | grep DELETE"
    until("the request is logged", lambda: kolla.hosts[0].run(search), seconds=60)
    assert services.log_in().get_user_id() in kolla.hosts[0].run(search)


def test_a_refused_configuration_leaves_the_container_running(kolla, tenant):
    before = kolla.start_times()
    kolla.override("[DEFAULT]\nproperty_protection_file = /etc/glance/absent.conf\n")
    assert "absent.conf" in kolla.run(f"{RECONFIGURE} -e use_preconfigured_databases=true", code=2)
    assert kolla.start_times() == before
    tenant.check()


def test_glance_takes_over_the_database_that_glimpse_created(kolla, tenant):
    kolla.override("")
    kolla.select_glance()
    kolla.run(RECONFIGURE)
    kolla.expect_serving("uwsgi")
    tenant.check_and_change()
    assert tenant.namespaces()
