"""Applies the guide's settings for clones with Kolla-Ansible, and uses them in the place of Nova and Cinder."""

import configparser
import re

import keystoneauth1.loading
import keystoneauth1.session
import services
import yaml
from build import write
from hosts import STATE, run
from kolla_cloud import CONFIG, SOURCES
from markdown import read_page
from round_trip import inline_command

GUIDE = read_page("docs/ceph.md")
PLAYS = "Gather facts|Group hosts .*|Apply role (cinder|nova-cell)"
# The roles' other tasks need Kolla's images, or a running Nova.
TASKS = {"cinder": "Copying over cinder.conf", "nova-cell": "Copying over nova.conf"}


def run_ceph(script, code=0):
    """Runs a script as Ceph's admin."""
    return run(f"export CEPH_CONF={STATE}/ceph/ceph.conf\n{script}", code)


def write_playbook():
    """Copies the plays of both roles, with only the tasks that write the configuration. Returns the playbook's path."""
    source, directory = SOURCES / "ansible", STATE / "clones"
    plays = [play for name in ("site.yml", "nova.yml") for play in yaml.safe_load((source / name).read_text())]
    write(directory / "clones.yml", yaml.dump([play for play in plays if re.fullmatch(PLAYS, play["name"])]))
    for role, name in TASKS.items():
        tasks = yaml.safe_load((source / f"roles/{role}/tasks/config.yml").read_text())
        tasks = [task for task in tasks if task.get("name") in ("Ensuring config directories exist", name)]
        write(directory / f"roles/{role}/tasks/main.yml", yaml.dump(tasks))
        for path in (source / "roles" / role).iterdir():
            if path.name not in ("tasks", "handlers"):
                (directory / "roles" / role / path.name).symlink_to(path)
    run(f"ln -s {source}/{{*_plugins,group_vars,gather-facts.yml}} {directory}")
    return directory / "clones.yml"


def configure(kolla):
    """Returns the configurations that Kolla-Ansible writes for cinder-volume and nova-compute."""
    block = GUIDE.block("With Kolla-Ansible", language="ini").text
    for path, text in re.findall(r"# /etc/kolla/(\S+)\n([^#]+)", block):
        write(CONFIG / path, text)

    host = kolla.hosts[0]
    write(STATE / "compute.ini", f"[compute]\n{host.name}\n")
    action, tags = re.fullmatch(r"\S+ (\w+) -i INVENTORY -t (\S+)", inline_command(GUIDE, "kolla-ansible ")).groups()
    kolla.run(f"{action} -i {STATE}/compute.ini --limit {host.name}", tags, playbook=write_playbook())
    for name in ("cinder", "nova"):
        services.create_service_user(name, "service")

    cinder, nova = (configparser.RawConfigParser(strict=False, default_section="") for _ in range(2))
    cinder.read_string(host.run("cat /etc/kolla/cinder-volume/cinder.conf"))
    nova.read_string(host.run("cat /etc/kolla/nova-compute/nova.conf"))
    return cinder, nova


def find_snapshot(image, url, section):
    """Asks for an image with the login in a section. Returns its location as `POOL/NAME@SNAPSHOT`."""
    loader = keystoneauth1.loading.get_plugin_loader(section["auth_type"])
    session = keystoneauth1.session.Session(loader.load_from_options_getter(lambda option: section.get(option.dest)))
    headers = {"X-Service-Token": session.get_token()}
    record = services.log_in().get(f"{url}/v2/images/{image}", headers=headers).json()
    assert record["disk_format"] == "raw"
    (location,) = session.get(f"{url}/v2/images/{image}/locations").json()
    return "{}/{}@{}".format(*location["url"].split("/")[3:])
