"""The image starts on the files that the tools' real templates produce, without `accept_lost`.

Kolla-Ansible's releases up to 2026.1 come from PyPI. No package registry has 2026.2 or the other two tools, so their
tests need the checkouts in DEPLOY_SOURCES.
"""

import configparser
import os
import shlex
import shutil
import time
from types import SimpleNamespace

import hosts
import pytest
import services
import templates
import yaml
from hosts import GLIMPSE_IMAGE, HERE, SHARED, STATE, VIP, Host, run, start, until
from pods import run_pod

CERTIFICATES = STATE / "certificates"
CA = CERTIFICATES / "ca/root.crt"
CERT = CERTIFICATES / "backend-cert.pem"
KEY = CERTIFICATES / "backend-key.pem"
ZONE = "Asia/Kolkata"
TLS_PROXY = f"""
defaults
    timeout connect 10s
    timeout client 1m
    timeout server 1m
listen keystone
    bind {VIP}:{templates.KEYSTONE_PORTS[True]} ssl crt {CERTIFICATES}/both.pem
    server keystone {VIP}:{templates.KEYSTONE_PORTS[False]}
"""

# Each has a checkout, that chart's own files for TLS, and our further overrides. After release 2026.1, the chart has
# lost the container and the volume that its tls.yaml needs.
HELM_VARIANTS = {
    "newest": ("openstack-helm", [], []),
    "newest-tls": ("openstack-helm", ["tls-gateway-and-sidecar.yaml", "mariadb-tls.yaml", "messaging-tls.yaml"], []),
    "2026.1": ("openstack-helm-2026.1", [], []),
    "2026.1-tls": ("openstack-helm-2026.1", ["tls.yaml"], ["openstack-helm-tls.yaml"]),
}

with_and_without_tls = pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
needs_sources = pytest.mark.skipif(not os.environ["DEPLOY_SOURCES"], reason="DEPLOY_SOURCES is not set")
with_each_kolla_release = pytest.mark.parametrize(
    "release", [*templates.KOLLA_RELEASES, pytest.param(templates.KOLLA_CHECKOUT, marks=needs_sources)]
)


@pytest.fixture(scope="module")
def host():
    """Starts a database and a Keystone that both offer TLS, with a private CA."""
    hosts.build_glimpse_image()
    control = Host("control", 11)
    services.issue_certificate(CERTIFICATES, [control, SimpleNamespace(address=VIP)])
    services.start_mariadb(f"--ssl-ca={CA} --ssl-cert={CERT} --ssl-key={KEY}")
    services.start_keystone()
    services.register_glance()

    (CERTIFICATES / "both.pem").write_text(CERT.read_text() + KEY.read_text())
    (STATE / "haproxy.cfg").write_text(TLS_PROXY)
    start("haproxy", f"exec haproxy -db -f {STATE}/haproxy.cfg")
    until("HAProxy starts", lambda: run(f"curl -fsS --cacert {CA} https://{VIP}:{templates.KEYSTONE_PORTS[True]}"))
    return control


@pytest.fixture(autouse=True)
def new_deployment(host):
    services.sql("drop database glance; create database glance")
    yield
    host.run("podman rm --force --time 0 --ignore glance-api; rm -rf /var/lib/containers/pods")


def expect_serving(host, url):
    """Creates an image, which takes both Keystone and the database."""

    def has_started_or_exited():
        is_running = host.run("podman inspect --format '{{.State.Running}}' glance-api") == "true"
        return not is_running or host.run(f"curl -fksS -w ok {url}/healthcheck")

    until("the node starts", has_started_or_exited)
    print(host.run("podman logs glance-api 2>&1"))
    headers = f"-H 'X-Auth-Token: {services.log_in().get_token()}' -H 'Content-Type: application/json'"
    assert "queued" in host.run(f"curl -fksS {headers} -d '{{}}' {url}/v2/images")


@with_and_without_tls
@pytest.mark.parametrize("distribution", templates.CA_BUNDLES)
@with_each_kolla_release
def test_node_starts_on_kollas_files(host, release, distribution, tls):
    files = SHARED / f"{release}-{distribution}-{tls}"
    shutil.copytree(templates.render_kolla(release, host.address)[distribution, tls] / "glance-api", files)
    shutil.copytree(CA.parent, files / "ca-certificates")
    shutil.copy(CERT, files / "glance-cert.pem")
    shutil.copy(KEY, files / "glance-key.pem")

    config = configparser.RawConfigParser()
    config.read(files / "glance-api.conf")
    assert config["keystone_authtoken"]["auth_url"].startswith("https") == tls
    # Without uWSGI, another container terminates TLS.
    scheme = "https" if tls and (files / "glance-api-uwsgi.ini").exists() else "http"

    options = f"--detach --name glance-api --network host -v {files}:/var/lib/kolla/config_files:ro"
    options += " -e KOLLA_CONFIG_STRATEGY=COPY_ALWAYS -e http_proxy= -e https_proxy= -e no_proxy=localhost"
    # Release 2026.2 passes the host's time zone in TZ. The earlier ones mount its file.
    if release == templates.KOLLA_CHECKOUT:
        options += f" -e TZ={ZONE}"
    else:
        options += f" -v /usr/share/zoneinfo/{ZONE}:/etc/localtime:ro"
    started = time.time()
    host.run(f"podman run {options} {GLIMPSE_IMAGE}")
    expect_serving(host, f"{scheme}://{config['DEFAULT']['bind_host']}:{config['DEFAULT']['bind_port']}")

    first_line = host.run(f"podman exec glance-api head -n 1 {config['DEFAULT']['log_file']}")
    logged = host.run(f"TZ={ZONE} date +%s --date='{first_line[:19]}'")
    assert int(started) <= int(logged) <= time.time(), first_line


def passes_probe(host, probe):
    """Runs a probe of the pod as Kubernetes does, which refuses one with several actions."""
    (action,) = (name for name in ("exec", "httpGet") if probe.get(name))
    if action == "exec":
        command = shlex.join(["podman", "exec", "glance-api", *probe[action]["command"]])
    else:
        command = f"curl -fso /dev/null http://{host.address}:{probe[action]['port']}{probe[action]['path']}"
    return host.run(f"if {command}; then echo passed; fi") == "passed"


@needs_sources
@pytest.mark.parametrize("variant", HELM_VARIANTS)
def test_node_starts_in_openstack_helms_pod(host, variant):
    checkout, tls_files, names = HELM_VARIANTS[variant]
    directory = HERE.parents[1] / "ops/overrides"
    overrides = [yaml.safe_load((directory / name).read_text()) for name in ["openstack-helm.yaml", *names]]
    overrides[0]["images"]["tags"] = dict.fromkeys(overrides[0]["images"]["tags"], GLIMPSE_IMAGE)
    pod, files = templates.render_helm(checkout, tls_files, *overrides)
    # The other containers wait for objects in Kubernetes, or run nginx.
    for kind in ("initContainers", "containers"):
        pod[kind] = [it for it in pod[kind] if it["image"] == GLIMPSE_IMAGE]
    files |= {"ca.crt": CA.read_text(), "tls.crt": CERT.read_text(), "tls.key": KEY.read_text()}
    run_pod(host, pod, files, "glance-api")
    # This is the address to which nginx forwards.
    expect_serving(host, "http://127.0.0.1:9292")
    for claim in (volume["name"] for volume in pod["volumes"] if "persistentVolumeClaim" in volume):
        assert host.run(f"find /var/lib/containers/pods/{claim} -name 'glimpse*'") == ""

    # Without its database, the pod is alive and not ready.
    liveness, readiness = (pod["containers"][0][name] for name in ("livenessProbe", "readinessProbe"))
    assert passes_probe(host, readiness)
    services.sql("alter user glance@'%' account lock; kill user glance")
    try:
        until("the pod is not ready", lambda: not passes_probe(host, readiness))
        assert passes_probe(host, liveness)
    finally:
        services.sql("alter user glance@'%' account unlock")


@needs_sources
@with_and_without_tls
def test_node_starts_on_glance_operators_file(host, tls):
    """The operator's pods need Apache, so this runs only `glance-api`, with the files where the operator has them."""
    bundle = "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"
    files = {
        "/etc/glance/glance-api.conf": "",
        "/etc/glance/glance.conf.d/00-config.conf": templates.render_operator(tls),
        "/etc/my.cnf": f"[client]\nssl-ca={bundle}\nssl=1\n" if tls else "[client]\nssl=0\n",
        bundle: CA.read_text(),
    }
    options = "--detach --name glance-api --network host"
    for path, text in files.items():
        host.write(f"/etc/operator{path}", text)
        options += f" -v /etc/operator{path}:{path}:ro"
    host.run(f"podman run {options} {GLIMPSE_IMAGE} glance-api --config-dir /etc/glance/glance.conf.d")
    expect_serving(host, "http://127.0.0.1:9293")
