"""Tempest's image tests against a node that a real Keystone identifies the callers for.

    run.py --node BINARY --keystone PYTHON --work FOLDER [--suite NAME]...

Run it with the Python of an environment that has tempest; PYTHON is one that has keystone and waitress.
Images go to the Ceph and the Swift of `tests/servers`, whose variables must be set. The nodes make raw copies meanwhile.
Suites: `tempest` (settings like the reference's own), `tempest-lax` (neither hashing of locations nor a
match of formats asked for), `tempest-formats` (images of every format, and their conversion). The first two ask three
nodes, each request the next one, and with `--alone` one as well; the last asks one. Each has its registry in another
home, or all in that of `--registry`; `mysql` needs the variables of `tests/servers/mariadb.sh`.
`--beside VENV`, with `--registry mysql`: every second request goes to the reference of that environment, on the same database.
"""

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import urllib.request

import disks
import nodes
import reference
import spread
import verdict
from rig.keystone import ADMIN_PASSWORD, REGION, Identity, fresh_keystone
from rig.ports import free_port
from rig.processes import Server, enter_together
from rig.web import serve_files

HERE = os.path.dirname(os.path.abspath(__file__))
# Tests at once, and how long an image may take to get into a state.
CONCURRENCY, BUILD_TIMEOUT = 2, 60
# The type of the service that leads to another node than most requests go to.
REMOTE = "image_remote"


def define_metadata(identity, image_url):
    """The tests take the first resource type that there is, and a deployment with Glance's definitions has some."""
    identity.call("POST", "/v2/metadefs/namespaces", base=image_url, body={
        "namespace": "OS::Compute::Watchdog", "visibility": "public", "protected": True,
        "resource_type_associations": [{"name": "OS::Glance::Image"}, {"name": "OS::Nova::Flavor"}]})


TEMPEST = """
[DEFAULT]
log_file = {work}/tempest.log
[auth]
use_dynamic_credentials = true
admin_username = admin
admin_password = {password}
admin_project_name = admin
admin_domain_name = Default
tempest_roles = member
[identity]
auth_version = v3
uri_v3 = {keystone}
region = {region}
default_domain_id = default
[identity-feature-enabled]
api_v2 = false
[service_available]
glance = true
# Lets the format tests past the check for a compute service, which they then do not ask.
nova = {formats}
neutron = false
cinder = false
swift = false
horizon = false
[enforce_scope]
glance = true
keystone = true
[image]
region = {region}
http_image = {web}/disk.raw
http_qcow2_image = {web}/disk.qcow2
container_formats = bare,ami,ari,aki,ovf,ova
disk_formats = qcow2,raw,ami,ari,aki,vhd,vmdk,vdi,iso,vhdx
image_caching_enabled = true
build_timeout = {timeout}
{more}
[image-feature-enabled]
import_image = true
os_glance_reserved = true
manage_locations = true
http_store_enabled = true
store_weight_enabled = true
image_conversion = {formats}
do_secure_hash = {strict}
image_format_enforcement = {strict}
[oslo_concurrency]
lock_path = {work}/lock
"""


def tempest(work, suite, keystone_url, web, regex, remote):
    """One run of Tempest; its subunit stream."""
    folder, home = os.path.join(work, suite), os.path.join(work, "home")
    for old in (folder, home):
        shutil.rmtree(old, ignore_errors=True)
    os.makedirs(home)
    bin_folder = os.path.dirname(sys.executable)
    # It keeps a list of its folders below the home of who runs it.
    environment = {**os.environ, "HOME": home, "PYTHONPATH": os.path.join(HERE, "site"), "PYTHONWARNINGS": "ignore",
                   "PATH": f"{bin_folder}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run([os.path.join(bin_folder, "tempest"), "init", folder], check=True, capture_output=True, env=environment)
    os.makedirs(os.path.join(folder, "lock"))
    formats = suite == "tempest-formats"
    more = f"images_manifest_file = {work}/web/manifest.yml" if formats else ""
    if remote:
        more += f"\nalternate_image_endpoint = {REMOTE}"
    with open(os.path.join(folder, "etc", "tempest.conf"), "w") as file:
        file.write(TEMPEST.format(work=folder, password=ADMIN_PASSWORD, region=REGION,
                                  keystone=keystone_url, web=web, timeout=BUILD_TIMEOUT, more=more,
                                  formats=str(formats).lower(), strict=str(suite != "tempest-lax").lower()))
    command = [os.path.join(bin_folder, "tempest"), "run", "--regex", regex, "--concurrency", str(CONCURRENCY), "--subunit"]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment)
    if not done.stdout:
        sys.exit(f"tempest did not run:\n{done.stderr.decode(errors='replace')[-3000:]}")
    with open(os.path.join(work, suite + ".subunit"), "wb") as file:
        file.write(done.stdout)
    return done.stdout


SUITES = {"tempest": r"^tempest\.api\.image", "tempest-lax": r"^tempest\.api\.image",
          "tempest-formats": "test_images_formats"}
# How many nodes a suite asks.
NODES = {"tempest": 3, "tempest-lax": 3, "tempest-formats": 1}
# Where their registry is kept.
HOMES = {"tempest": "replicated", "tempest-lax": "mysql", "tempest-formats": "sqlite"}


def run(suite, count, options, work, keystone_url, web):
    """One suite against so many fresh nodes; whether it went as it must."""
    with contextlib.ExitStack() as stack:
        ports = [free_port() for _ in range(count)]
        theirs = free_port()
        turns = [one for port in ports for one in (port, theirs)] if options.beside else ports
        front = ports[0] if len(turns) == 1 else stack.enter_context(spread.before(turns))
        image_url = f"http://127.0.0.1:{front}"
        identity = Identity(keystone_url)
        identity.register_image_service(image_url)
        if count > 1:
            identity.set_endpoints("glance_remote", REMOTE, f"http://127.0.0.1:{ports[1]}")
        internal = [free_port() for _ in range(count)]
        started = []
        for number, port in enumerate(ports):
            admin = free_port()
            config, environment = nodes.configure(work, suite, options.node, keystone_url, image_url, port, admin,
                                                  number, internal, options.registry or HOMES[suite], bool(options.beside))
            log = os.path.join(os.path.dirname(config), f"output-{number}.log")
            command = [options.node, "serve", "--config", config]
            started.append(Server(command, log, f"http://127.0.0.1:{admin}/ready", env=os.environ | environment))
        enter_together(stack, [node.running() for node in started])
        if options.beside:
            command, environment = reference.configure(work, suite, options.beside, keystone_url, image_url, theirs)
            log = os.path.join(nodes.folder_of(work, suite), "output-reference.log")
            glance = Server(command, log, f"http://127.0.0.1:{theirs}/", env=os.environ | environment)
            stack.enter_context(glance.running())
        regex = options.regex or SUITES[suite]
        define_metadata(identity, image_url)
        check_raw_copy(identity, f"http://127.0.0.1:{ports[0]}", os.path.join(work, "web", "qcow2-v3.img"))
        stream = tempest(work, suite, keystone_url, web, regex, remote=count > 1)
    return verdict.judge(suite, stream, regex, remote=count > 1)


def check_raw_copy(identity, node_url, qcow2):
    """Exits unless the configuration from Glance's files lets a node make a raw copy."""
    image = identity.call("POST", "/v2/images", {"disk_format": "qcow2", "container_format": "bare"}, base=node_url)
    path = f"/v2/images/{image['id']}"
    headers = {"X-Auth-Token": identity.token, "Content-Type": "application/octet-stream"}
    with open(qcow2, "rb") as file:
        upload = urllib.request.Request(f"{node_url}{path}/file", file.read(), headers, method="PUT")
    urllib.request.urlopen(upload, timeout=60).close()

    shown = identity.call("GET", f"/raw{path}", base=node_url)
    if "/glimpse_raw." not in shown.get("direct_url", ""):
        sys.exit(f"the node made no raw copy: {shown}")
    identity.call("DELETE", path, base=node_url)


def main():
    options = argparse.ArgumentParser()
    options.add_argument("--node", required=True)
    options.add_argument("--keystone", required=True)
    options.add_argument("--work", required=True)
    options.add_argument("--suite", action="append", choices=list(SUITES))
    options.add_argument("--alone", action="store_true", help="also ask one node what is asked of three")
    options.add_argument("--registry", choices=sorted(HOMES.values()))
    options.add_argument("--beside", metavar="VENV")
    options.add_argument("--regex", help="of the tests to run, instead of the suite's own")
    options = options.parse_args()
    work = os.path.abspath(options.work)
    os.makedirs(work, exist_ok=True)
    disks.make(os.path.join(work, "web"))
    good = True
    python = os.path.abspath(options.keystone)
    with fresh_keystone(python, work) as url, serve_files(os.path.join(work, "web"), "HTTP/1.1") as web:
        for suite in options.suite or SUITES:
            for count in {NODES[suite], 1} if options.alone else {NODES[suite]}:
                good = run(suite, count, options, work, url, web.url) and good
    sys.exit(not good)


if __name__ == "__main__":
    main()
