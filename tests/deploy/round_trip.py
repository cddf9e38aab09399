"""The steps from Glance to Glimpse and back. A subclass provides the fixture `kolla`."""

import json
import re

import pytest
import services
from build import write
from hosts import GLIMPSE_IMAGE, NEXT_GLIMPSE_IMAGE, STATE, VIP, run, start, until
from markdown import read_page
from tenant import Tenant

TEMPEST_CONF = f"""
[DEFAULT]
log_file = {STATE}/log/tempest.log
[oslo_concurrency]
lock_path = /run/tempest
[auth]
admin_username = admin
admin_password = {services.PASSWORD}
admin_project_name = admin
admin_domain_name = Default
[identity]
uri_v3 = {services.KEYSTONE}
[service_available]
nova = false
neutron = false
cinder = false
swift = false
[image]
http_image = http://{VIP}/disk.raw
http_qcow2_image = http://{VIP}/disk.qcow2
disk_formats = qcow2,raw,ami,ari,aki,vhd,vmdk,vdi,iso,vhdx
container_formats = bare,ami,ari,aki,ovf,ova
build_timeout = 60
"""
# Tempest's web server is on the controllers' own network, which imports and locations reach only if it is listed.
ALLOW_WEB_SERVER = f"""
[glimpse]
import.uri_filter.internal_hosts = {VIP}
"""
TEMPEST_TESTS = 50
GUIDE = read_page("docs/deploy.md")
TRUST = "select @@log_bin_trust_function_creators"
CLEANUP_LOG = STATE / "log/unmigrate.log"


def inline_command(page, beginning):
    """Returns the command with this beginning from the running text of a page."""
    (command,) = set(re.findall(f"`({re.escape(beginning)}[^`]*)`", page.prose))
    return command


def guide_command(heading, index=0):
    text = GUIDE.block(heading, index).text
    return re.sub(r"registry\.example\.org/\S+", GLIMPSE_IMAGE, text).replace("docker", "podman")


def run_guide_sql(heading, index):
    """Runs the statement that the guide gives to Kolla's container `mariadb`. The server here is in no container."""
    services.sql(re.search(r" -e '(.+)'", guide_command(heading, index))[1])


def run_tempest():
    directory = STATE / "tempest"
    write(directory / "etc/tempest.conf", TEMPEST_CONF)
    run(f"cd {directory}; qemu-img create disk.raw 1M; qemu-img create -f qcow2 disk.qcow2 1M")
    start("web", f"exec python -m http.server --bind {VIP} --directory {directory} 80")
    until("the web server starts", lambda: run(f"curl -fsSI http://{VIP}/disk.raw"))

    command = "python -W ignore -m unittest discover --verbose tempest.api.image"
    output = run(f"cd {directory}; {command} 2>&1 | tee {STATE}/log/tempest-results.log")
    assert len(re.findall(r"\bok$", output, re.MULTILINE)) >= TEMPEST_TESTS


class Switch:
    @pytest.fixture(scope="class")
    def tenant(self, cloud):
        return Tenant()

    def test_glance_gets_images(self, kolla, tenant):
        # The role needs the toolbox to manage the database.
        kolla.run("deploy", tags="common,glance")
        kolla.expect_serving("uwsgi")
        tenant.check_and_change()
        tenant.import_and_stage()

    def test_the_guides_dump_restores_the_database(self):
        # The server here is in no container.
        dump = inline_command(GUIDE, "docker exec --env MYSQL_PWD mariadb ").partition(" mariadb ")[2]
        write(STATE / ".my.cnf", f"[client]\nhost = {VIP}\nprotocol = tcp\n")
        services.sql("create database restored")
        run(f"""
            cd {STATE}
            export MYSQL_PWD={services.PASSWORD}
            {dump}
            mariadb -u root restored <glance.sql
        """)
        assert services.sql("show tables from restored") == services.sql("show tables from glance")
        for table in ("images", "image_locations", "image_properties"):
            rows = f"select * from {table} order by id"
            assert services.sql(f"use restored; {rows}") == services.sql(f"use glance; {rows}") != ""

    def test_the_guides_check_runs_beside_glance(self, kolla, tenant):
        before = kolla.start_times()
        assert kolla.hosts[0].run(guide_command("Check before the switch")).endswith("ok")
        assert services.sql("show triggers from glance; show tables from glance like 'glimpse%'") == ""
        assert kolla.start_times() == before
        tenant.check_and_change()

    def test_one_line_switches_to_glimpse(self, kolla, tenant):
        namespaces = tenant.namespaces()
        kolla.select_glimpse()
        kolla.run("reconfigure")
        kolla.expect_serving("glimpse")
        tenant.check_and_change()
        tenant.import_and_stage()
        assert tenant.namespaces() == namespaces != set()

    def test_tempest_passes(self):
        run_tempest()

    def test_reconfigure_restarts_nothing(self, kolla, tenant):
        before = kolla.start_times()
        kolla.run("reconfigure")
        assert kolla.start_times() == before
        tenant.check_and_change()


class UpgradeAndGoBack:
    findings = frozenset({"triggers"})

    def test_upgrade_replaces_the_containers(self, kolla, tenant):
        before = kolla.start_times()
        kolla.select_glimpse(NEXT_GLIMPSE_IMAGE)
        kolla.run("upgrade")
        kolla.expect_serving("glimpse")
        assert set(kolla.start_times()).isdisjoint(before)
        tenant.check_and_change()

    def test_the_guides_report_finds_nothing_unreadable(self, kolla):
        for host in kolla.hosts:
            report = host.run(guide_command("Before going back").strip() + " -o json 2>/dev/null", code=2)
            kinds = {finding["kind"] for finding in json.loads(report)["findings"]}
            # The last step has just deleted an image, and Tempest can leave staged images and failed uploads.
            assert kinds - {"queued_deletions", "leftovers", "staged_data"} == self.findings, report

    def test_removing_the_line_leads_back(self, kolla, tenant):
        kolla.select_glance()
        kolla.run("reconfigure")
        kolla.expect_serving("uwsgi")
        tenant.check_and_change()
        tenant.import_and_stage()

    def test_the_guide_removes_glimpses_tables(self, kolla, tenant):
        cleanup = guide_command("After going back", 1)
        assert services.sql(TRUST) == "0"
        assert "nothing was changed" in kolla.hosts[0].run(cleanup, code=1)

        run_guide_sql("After going back", 0)
        write(CLEANUP_LOG, kolla.hosts[0].run(cleanup))
        assert CLEANUP_LOG.read_text().endswith("removed  true")
        run_guide_sql("After going back", 2)
        assert services.sql(TRUST) == "0"
        kolla.hosts[0].run(guide_command("After going back", 3))
        assert services.sql("select id from glance.images where status = 'pending_delete'") == ""
        assert services.sql("show triggers from glance; show tables from glance like 'glimpse%'") == ""
        kolla.hosts[0].run("podman exec glance_api glance-manage db_sync")
        tenant.check_and_change()

    def test_the_guide_removes_the_data_directories(self, kolla, tenant):
        command = guide_command("After going back", 4)
        find = "podman exec glance_api find /var/lib/glance -name FORMAT"
        assert kolla.hosts[0].run(find) != ""
        for host in kolla.hosts:
            host.run(command)
            assert host.run(find) == ""
        tenant.check_and_change()


class RoundTrip(UpgradeAndGoBack, Switch):
    """Pytest runs the tests of the last base class first."""
