"""The steps from Glance to Glimpse and back. A subclass provides the fixture `kolla`."""

import re

import pytest
import services
from build import write
from hosts import GLIMPSE_IMAGE, NEXT_GLIMPSE_IMAGE, STATE, VIP, run, start, wait_until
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
TEMPEST_TESTS = 50


def run_tempest():
    directory = STATE / "tempest"
    write(directory / "etc/tempest.conf", TEMPEST_CONF)
    run(f"cd {directory}; qemu-img create disk.raw 1M; qemu-img create -f qcow2 disk.qcow2 1M")
    start("web", f"exec python -m http.server --bind {VIP} --directory {directory} 80")
    wait_until(lambda: run(f"curl -fsSI http://{VIP}/disk.raw"), "the web server starts")

    command = "python -W ignore -m unittest discover --verbose tempest.api.image"
    output = run(f"cd {directory}; {command} 2>&1 | tee {STATE}/log/tempest-results.log")
    assert len(re.findall(r"\bok$", output, re.MULTILINE)) >= TEMPEST_TESTS


class RoundTrip:
    @pytest.fixture(scope="class")
    def tenant(self, cloud):
        return Tenant()

    def test_glance_gets_images(self, kolla, tenant):
        kolla.run("deploy")
        kolla.expect_serving("uwsgi")
        tenant.check_and_change()
        tenant.import_and_stage()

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

    def test_upgrade_replaces_the_containers(self, kolla, tenant):
        before = kolla.start_times()
        kolla.select_glimpse(NEXT_GLIMPSE_IMAGE)
        kolla.run("upgrade")
        kolla.expect_serving("glimpse")
        assert set(kolla.start_times()).isdisjoint(before)
        tenant.check_and_change()

    def test_removing_the_line_leads_back(self, kolla, tenant):
        kolla.select_glance()
        kolla.run("reconfigure")
        kolla.expect_serving("uwsgi")
        tenant.check_and_change()
        tenant.import_and_stage()

    def test_the_guide_removes_glimpses_tables(self, kolla, tenant):
        command = read_page("docs/deploy.md").block("After going back").text
        kolla.hosts[0].run(re.sub(r"registry\.example\.org/\S+", GLIMPSE_IMAGE, command).replace("docker", "podman"))
        assert services.sql("show triggers from glance; show tables from glance like 'glimpse%'") == ""
        kolla.hosts[0].run("podman exec glance_api glance-manage db_sync")
        tenant.check_and_change()

    def test_the_guide_removes_the_data_directories(self, kolla, tenant):
        command = read_page("docs/deploy.md").block("After going back", 1).text
        find = "podman exec glance_api find /var/lib/glance -name FORMAT"
        assert kolla.hosts[0].run(find) != ""
        for host in kolla.hosts:
            host.run(command.replace("docker", "podman"))
            assert host.run(find) == ""
        tenant.check_and_change()
