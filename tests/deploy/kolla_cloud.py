"""Controllers that the real `kolla-ansible` command deploys, behind HAProxy with the section that it renders."""

import csv
import re
from pathlib import Path

import ansible_mitogen
import yaml
from build import write
from hosts import GLIMPSE_IMAGE, SHARED, STATE, VENV, VIP, Host, run, start, until
from services import PASSWORD

CONFIG = STATE / "kolla"
SOURCES = VENV / "share/kolla-ansible"
GLOBALS = {
    "kolla_container_engine": "podman",
    "kolla_base_distro": "debian",
    "kolla_internal_vip_address": VIP,
    "network_interface": "eth0",
    "docker_registry": "localhost",
    "docker_namespace": "kolla",
    "openstack_tag": "test",
    "openstack_service_workers": 1,
    "enable_proxysql": False,
    "enable_rabbitmq": False,
    # This adds a Cinder store, which holds no image.
    "enable_cinder": True,
    # The substitutes for Kolla's images take their Python packages from here.
    "default_extra_volumes": [f"{VENV}:{VENV}:ro"],
    "default_container_dimensions": {},
}
# These two skip the role's slowest tasks, which run in the toolbox.
REGISTERED = {"glance_ks_services": [], "glance_ks_users": []}
PRECONFIGURED = {"use_preconfigured_databases": True}
ANSIBLE_CFG = f"""
[defaults]
strategy_plugins = {Path(ansible_mitogen.__file__).parent}/plugins/strategy
strategy = mitogen_linear
timeout = 120
inject_facts_as_vars = false
display_skipped_hosts = false
fact_caching = jsonfile
fact_caching_connection = {STATE}/facts
"""
PLAYS = "Gather facts|Group hosts .*|Apply role (logs|kolla_toolbox|loadbalancer|glance)"
SHARED_FILES = {"glance_file_datadir_volume": f"{SHARED}/glance"}
# Kolla's defaults, without its chroot and syslog, and with fewer connections.
HAPROXY = f"""
global
    maxconn 200
    ca-base {CONFIG}/certificates/ca
defaults
    log stdout format raw daemon
    option redispatch
    retries 3
    timeout http-request 10s
    timeout http-keep-alive 10s
    timeout queue 1m
    timeout connect 10s
    timeout client 1m
    timeout server 1m
    timeout check 10s
    balance roundrobin
listen stats
    bind 127.0.0.1:1984
    mode http
    no log
    stats uri /
"""


def write_playbook():
    """Copies the plays that concern Glance from Kolla's site.yml, because loading all roles takes long."""
    plays = yaml.safe_load((SOURCES / "ansible/site.yml").read_text())
    plays = [play for play in plays if re.fullmatch(PLAYS, play["name"])]
    write(STATE / "ansible/glance.yml", yaml.dump(plays))
    run(f"ln -s {SOURCES}/ansible/* {STATE}/ansible")
    write(STATE / "ansible.cfg", ANSIBLE_CFG)


class Kolla:
    def __init__(self, settings, controllers=2):
        self.hosts = [Host(f"control{number}", 10 + number) for number in range(1, controllers + 1)]
        self.haproxy = None
        (SHARED / "glance").mkdir()
        for host in self.hosts:
            # Roles that do not run here would create these.
            host.run("mkdir -p /etc/kolla/haproxy/services.d /run/{netns,lock/nova,libvirt,nova,openvswitch}")
            start("memcached", f"exec nsenter --target {host.init} --net memcached --user=root")

        inventory = (SOURCES / "ansible/inventory/all-in-one").read_text()
        inventory = re.sub(r"(?m)^localhost .*", "", inventory)
        lines = "\n".join(host.inventory_line() for host in self.hosts)
        write(CONFIG / "inventory", re.sub(r"\[(control|network)\]", rf"\g<0>\n{lines}", inventory))
        passwords = yaml.safe_load((SOURCES / "etc_examples/kolla/passwords.yml").read_text())
        write(CONFIG / "passwords.yml", yaml.dump({name: value or PASSWORD for name, value in passwords.items()}))
        self.globals = yaml.dump(GLOBALS | settings)
        self.select_glance()
        write_playbook()

    def select_glance(self):
        write(CONFIG / "globals.yml", self.globals)

    def select_glimpse(self, image=GLIMPSE_IMAGE):
        write(CONFIG / "globals.yml", f"{self.globals}glance_api_image_full: {image}\n")

    def override(self, text):
        write(CONFIG / "config/glance/glance-api.conf", text)

    def run(self, action, tags="glance", code=0, playbook="ansible/glance.yml"):
        for host in self.hosts:
            # Otherwise systemd unloads a newly enabled unit when it stops, and Kolla waits two minutes for its state.
            host.run("systemctl daemon-reload")

        command = f"kolla-ansible {action} -i {CONFIG}/inventory --configdir {CONFIG} --tags {tags}"
        command += f" --playbook {playbook}"
        output = run(f"cd {STATE}; {command} 2>&1 | tee -a log/kolla-ansible.log", code)
        if not self.haproxy:
            self.restart_haproxy()
        return output

    def restart_haproxy(self):
        """Takes the place of Kolla's role `loadbalancer`, which restarts HAProxy when its members have changed."""
        if self.haproxy:
            self.haproxy.terminate()
            self.haproxy.wait(60)
        write(STATE / "haproxy.cfg", HAPROXY)
        rendered = self.hosts[0].root / "etc/kolla/haproxy/services.d"
        self.haproxy = start("haproxy", f"exec haproxy -db -f {STATE}/haproxy.cfg -f {rendered}")

    def expect_serving(self, program, hosts=None):
        """Waits until Podman and HAProxy find the containers healthy, and checks the program that they run."""
        for host in hosts or self.hosts:
            until(f"HAProxy uses {host.name}", lambda host=host: is_in_service(host))
            assert f"42415 {program}" in host.run("ps -e -o uid=,comm=").splitlines()

    def start_times(self):
        return [host.run("podman inspect --format '{{.State.StartedAt}}' glance_api") for host in self.hosts]


def is_in_service(host):
    rows = csv.DictReader(run("curl -fsS 'http://127.0.0.1:1984/;csv'").splitlines())
    is_up = any((row["svname"], row["status"], row["check_status"]) == (host.name, "UP", "L7OK") for row in rows)
    # HAProxy's last check may have reached the previous container.
    return is_up and host.run("podman healthcheck run glance_api") == ""
