"""Renders Glance's files from the real templates of Kolla-Ansible, OpenStack-Helm and glance-operator."""

import base64
import functools
import json
import os
import shutil
from pathlib import Path

import yaml
from build import write
from hosts import STATE, TOOLS, VIP, run
from services import PASSWORD

KOLLA_RELEASES = sorted(path.name for path in (TOOLS / "kolla-releases").iterdir())
# Where each distribution has its CA bundle, as Kolla's guide to TLS sets `openstack_cacert`.
CA_BUNDLES = {"rocky": "/etc/pki/tls/certs/ca-bundle.crt", "ubuntu": "/etc/ssl/certs/ca-certificates.crt"}
SOURCES = Path(os.environ["DEPLOY_SOURCES"])
# Version 23 is release 2026.2, which PyPI does not have yet.
KOLLA_CHECKOUT = "23.0.0"
KEYSTONE_PORTS = {False: 5000, True: 5443}


def kolla_settings(distribution, tls):
    settings = {
        "kolla_base_distro": distribution,
        "kolla_internal_vip_address": VIP,
        "network_interface": "eth0",
        # With a file store in a named volume, Kolla would configure only the first host.
        "glance_file_datadir_volume": "/shared/glance",
        "openstack_service_workers": 1,
        "keystone_internal_port": KEYSTONE_PORTS[tls],
        "keystone_public_port": KEYSTONE_PORTS[tls],
        "glance_database_password": PASSWORD,
        "glance_keystone_password": PASSWORD,
        "memcache_secret_key": PASSWORD,
        "rabbitmq_password": PASSWORD,
        # Each of these adds options to Glance's file.
        "enable_barbican": True,
        "enable_ceilometer": True,
        "enable_cinder": True,
    }
    if tls:
        switches = "kolla_enable_tls_internal kolla_enable_tls_external kolla_enable_tls_backend rabbitmq_enable_tls"
        switches += " database_enable_tls_internal kolla_copy_ca_into_containers"
        settings |= dict.fromkeys(switches.split(), True) | {"openstack_cacert": CA_BUNDLES[distribution]}
    return settings


def kolla_root(release):
    """Returns the directory that has the Python package of a release."""
    return SOURCES / "kolla-ansible" if release == KOLLA_CHECKOUT else TOOLS / "kolla-releases" / release


def kolla_roles(release):
    if release == KOLLA_CHECKOUT:
        return kolla_root(release) / "ansible/roles"
    return kolla_root(release) / "share/kolla-ansible/ansible/roles"


def run_kolla_tasks(release, work, address, hosts, tasks):
    """Runs tasks on this machine with the variables of a release. `hosts` maps each name to its own variables."""
    groups = ("glance-api", "memcached", "rabbitmq")
    connection = {"ansible_connection": "local", "ansible_become": False, "ansible_python_interpreter": "python"}
    write(work / "inventory.yml", yaml.dump({group: {"hosts": hosts, "vars": connection} for group in groups}))

    facts = {"ansible_eth0": {"ipv4": {"address": address}}, "ansible_hostname": "{{ inventory_hostname }}"}
    write(work / "roles/render/tasks/main.yml", yaml.dump([{"set_fact": facts | {"cacheable": True}}, *tasks]))
    write(work / "render.yml", yaml.dump([{"hosts": "all", "gather_facts": False, "roles": ["haproxy", "render"]}]))

    roles = kolla_roles(release)
    run(f"""
        cd {work}
        mkdir roles/haproxy
        ln -s {roles}/haproxy-config/defaults roles/haproxy
        ln -s {roles}/glance/defaults {roles}/glance/vars roles/render
        ln -s {roles.parent}/group_vars {roles.parent}/filter_plugins .
        export PYTHONPATH={kolla_root(release)} ANSIBLE_ROLES_PATH={roles}
        ansible-playbook -i inventory.yml render.yml
    """)


@functools.cache
def render_kolla(release, address):
    """Renders all variants with one run of Ansible. Returns their `node_config_directory`, by distribution and TLS."""
    work = STATE / "kolla" / release
    directories = {(name, tls): work / f"{name}-{tls}" for name in CA_BUNDLES for tls in (False, True)}

    hosts = {}
    for (distribution, tls), directory in directories.items():
        (directory / "glance-api").mkdir(parents=True)
        hosts[directory.name] = kolla_settings(distribution, tls) | {"node_config_directory": str(directory)}

    # The role's own tasks need the version of Ansible that its release names, except the one for uWSGI.
    role = kolla_roles(release) / "glance"
    role_tasks = yaml.safe_load((role / "tasks/config.yml").read_text())
    tasks = [task for task in role_tasks if "uWSGI" in task.get("name", "")]
    for template, name in (("glance-api.conf.j2", "glance-api.conf"), ("glance-api.json.j2", "config.json")):
        destination = f"{{{{ node_config_directory }}}}/glance-api/{name}"
        tasks.append({"template": {"src": f"{role}/templates/{template}", "dest": destination}})

    run_kolla_tasks(release, work, address, hosts, tasks)
    return directories


def helm_template(chart, *values):
    """Returns the objects of a chart by kind and name."""
    arguments = ""
    for number, content in enumerate(values):
        write(STATE / f"values-{number}.json", json.dumps(content))
        arguments += f" --values {STATE}/values-{number}.json"
    documents = yaml.safe_load_all(run(f"{SOURCES}/helm template glance {chart} {arguments}"))
    return {(it["kind"], it["metadata"]["name"]): it for it in documents if it}


def render_helm(checkout, tls_files, *overrides):
    """Returns the API's pod, and the files of its secret and scripts. `tls_files` are the chart's own overrides."""
    chart = STATE / "charts" / checkout
    if not chart.exists():
        shutil.copytree(SOURCES / checkout / "glance", chart)
        shutil.copytree(SOURCES / checkout / "helm-toolkit", chart / "charts/helm-toolkit", dirs_exist_ok=True)

    tls = bool(tls_files)
    server = {
        "hosts": {"default": VIP, "internal": VIP},
        "service": {"name": "external"},
        "auth": {"glance": {"password": PASSWORD, "user_domain_name": "Default", "project_domain_name": "Default"}},
    }
    keystone = {
        "scheme": {"default": "https" if tls else "http"},
        "port": {"api": {"internal": KEYSTONE_PORTS[tls]}},
    }
    values = [yaml.safe_load((SOURCES / checkout / "values_overrides/glance" / name).read_text()) for name in tls_files]
    values += [{"storage": "pvc", "endpoints": {"oslo_db": server, "oslo_messaging": server}}]
    values += [{"endpoints": {"identity": server | keystone}}]

    objects = helm_template(chart, *values, *overrides)
    files = {
        name: base64.b64decode(text or "").decode() for name, text in objects["Secret", "glance-etc"]["data"].items()
    }
    files |= objects["ConfigMap", "glance-bin"]["data"]
    return objects["Deployment", "glance-api"]["spec"]["template"]["spec"], files


def render_operator(tls):
    """Returns 00-config.conf. Helm renders it, because both programs use Go's templates."""
    chart = STATE / "charts/operator"
    template = (SOURCES / "glance-operator/templates/common/config/00-config.conf").read_text()
    write(chart / "Chart.yaml", "apiVersion: v2\nname: operator\nversion: 1.0.0\n")
    write(chart / "templates/_config.tpl", '{{ define "config" }}' + template + "{{ end }}")
    write(
        chart / "templates/config.yaml",
        'kind: ConfigMap\nmetadata: {name: config}\ndata: {text: {{ include "config" .Values | toJson }} }\n',
    )
    keystone = f"{'https' if tls else 'http'}://{VIP}:{KEYSTONE_PORTS[tls]}"
    parameters = {
        "DatabaseConnection": f"mysql+pymysql://glance:{PASSWORD}@{VIP}/glance?read_default_file=/etc/my.cnf",
        "KeystoneInternalURL": keystone,
        "KeystonePublicURL": keystone,
        "ServiceUser": "glance",
        "ServicePassword": PASSWORD,
        "Region": "RegionOne",
        "LogFile": "/var/lib/glance/glance.log",
        "QuotaEnabled": False,
        "ShowImageDirectUrl": False,
        "ShowMultipleLocations": False,
    }
    return helm_template(chart, parameters)["ConfigMap", "config"]["data"]["text"]
