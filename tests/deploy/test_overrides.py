"""The overrides for OpenStack-Ansible and OpenStack-Helm.

No package registry has these tools. `write_unit` and `describe_pods` therefore reproduce the parts of their output that
matter here: the commands, the users, and which files each process can read and write.
"""

import pytest
import services
import yaml
from hosts import GLANCE_IMAGE, GLIMPSE_IMAGE, HERE, VENV, Host, run, until
from markdown import read_page
from pods import run_pod
from tenant import Tenant

OVERRIDES = HERE.parents[1] / "ops/overrides"
UWSGI = "[uwsgi]\nmaster = true\ndie-on-term = true\nenable-threads = true\nmodule = glance.wsgi.api:application\n"
FILES = {
    "glance-api.conf": (HERE / "glance-api.conf").read_text(),
    "glance-api-paste.ini": (VENV / "etc/glance/glance-api-paste.ini").read_text(),
    "glance-api-uwsgi.ini": f"{UWSGI}http-socket = 0.0.0.0:9292\n",
    "policy.yaml": "{}\n",
}


@pytest.fixture(scope="module")
def host(cloud):
    services.register_glance()
    return Host("control", 11)


@pytest.fixture(autouse=True)
def empty_database(host):
    services.sql("drop database glance; create database glance")


def write_unit(host, variables):
    for name in ("glance-api.conf", "policy.yaml"):
        host.write(f"/etc/glance/{name}", FILES[name])
    listen = "https-socket = 0.0.0.0:9292,/etc/glance/backend-cert.pem,/etc/glance/backend-key.pem,HIGH"
    host.write("/etc/uwsgi/glance-api.ini", f"{UWSGI}plugin = python3\nvirtualenv = {VENV}\n{listen}\n")

    service = {"User": "glance", "ExecStart": "/usr/bin/uwsgi --ini /etc/uwsgi/glance-api.ini"}
    service |= variables.get("glance_api_init_overrides", {}).get("Service", {})
    lines = "".join(f"{key}={value}\n" for key, value in service.items())
    host.write("/etc/systemd/system/glance-api.service", f"[Service]\n{lines}")


def describe_pods(values):
    """Returns the pods of the jobs, the pod of the API, and the files of their secret."""

    def pod(image, command, files, directories):
        mounts = [{"name": name, "mountPath": path} for name, path in directories.items()]
        mounts += [{"name": "etc", "mountPath": f"/etc/glance/{it}", "subPath": it, "readOnly": True} for it in files]
        container = {"image": values.get("images", {}).get("tags", {}).get(image, GLANCE_IMAGE)}
        volumes = {"tmp": "emptyDir", "staging": "emptyDir", "images": "persistentVolumeClaim", "etc": "secret"}
        return {
            "securityContext": {"runAsUser": 42424, "readOnlyRootFilesystem": True, "allowPrivilegeEscalation": False},
            "containers": [container | {"command": command.split(), "volumeMounts": mounts}],
            "volumes": [{"name": name, kind: {}} for name, kind in volumes.items()],
        }

    manage = "glance-manage --config-file /etc/glance/glance-api.conf"
    jobs = [
        pod("glance_db_sync", "glance-manage db_sync", ["glance-api.conf"], {"tmp": "/tmp"}),
        pod(
            "glance_metadefs_load",
            f"{manage} db_load_metadefs /etc/glance/metadefs",
            ["glance-api.conf"],
            {"tmp": "/tmp"},
        ),
    ]
    directories = {"tmp": "/tmp", "staging": "/var/lib/glance/tmp", "images": "/var/lib/glance/images"}
    api = pod("glance_api", "uwsgi --ini /etc/glance/glance-api-uwsgi.ini", FILES, directories)
    chown = {"command": ["chown", "-R", "glance:", directories["images"]], "securityContext": {"runAsUser": 0}}
    api["initContainers"] = [api["containers"][0] | chown]
    return jobs, api, FILES


def expect_serving(host, tenant, program):
    until(f"{program} is healthy", lambda: run(f"curl -fksS -w ok {tenant.url}/healthcheck"))
    assert program in host.run("ps -o exe= $(ss -Hltnp sport 9292 | grep -Po 'pid=\\K\\d+')")
    tenant.check_and_change()


def test_openstack_ansibles_unit_switches_and_goes_back(host):
    run(f'install "$GLIMPSE_BIN" {host.root}/usr/bin/glimpse; cp -R {VENV}/etc/glance {host.root}/etc')
    services.issue_certificate(host.root / "etc/glance", [host])
    host.run("useradd --system -md /var/lib/glance glance; chown glance /etc/glance/*.pem")
    tenant = Tenant(f"https://{host.address}:9292", f"{host.root}/etc/glance/ca/root.crt")
    overrides = yaml.safe_load((OVERRIDES / "openstack-ansible.yml").read_text())

    for variables, program in (({}, "uwsgi"), (overrides, "glimpse"), ({}, "uwsgi")):
        if variables:
            host.run(read_page("docs/deploy.md").block("OpenStack-Ansible").text)
        write_unit(host, variables)
        # The role always runs Glance's own command.
        host.run("runuser -u glance glance-manage db_sync; systemctl daemon-reload; systemctl restart glance-api")
        if variables:
            host.run("systemctl reload glance-api")
        expect_serving(host, tenant, program)
    host.run("systemctl stop glance-api")


def test_openstack_helms_pods_switch_and_go_back(host):
    tenant = Tenant(f"http://{host.address}:9292")
    overrides = yaml.safe_load((OVERRIDES / "openstack-helm.yaml").read_text())
    overrides["images"]["tags"] = dict.fromkeys(overrides["images"]["tags"], GLIMPSE_IMAGE)

    # The second pod of Glimpse has another name, and none of the first one's state.
    for values, program in (({}, "uwsgi"), (overrides, "glimpse"), (overrides, "glimpse"), ({}, "uwsgi")):
        jobs, api, files = describe_pods(values)
        if not tenant.images:
            run_pod(host, jobs[0], files)
        host.run("podman rm --force --ignore glance-api")
        run_pod(host, api, files, "glance-api")
        expect_serving(host, tenant, program)

        # In an upgrade, the jobs are hooks that run last.
        for job in jobs:
            run_pod(host, job, files)
        tenant.check()


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("uwsgi /etc/absent.ini", 2, "usage"),
        ("uwsgi --ini /etc/passwd --pyargv x", 2, "usage"),
        ("glance-api --config-file=/etc/other.conf", 2, "other.conf is not supported"),
        ("healthcheck_curl http://127.0.0.1:1", 1, "refused"),
        (f"healthcheck_curl {services.KEYSTONE}/users", 1, "401"),
        # The list of versions has status 300.
        (f"healthcheck_curl {services.KEYSTONE.removesuffix('/v3')}", 0, ""),
    ],
)
def test_exit_codes_of_the_entry_points(host, command, code, message):
    assert message in host.run(f"podman run --rm --network host {GLIMPSE_IMAGE} {command}", code)
