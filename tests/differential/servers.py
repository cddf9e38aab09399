"""The two services under comparison, each in a process of its own on a free port of loopback: the
reference from the Python package index, and the node.

Both believe identity headers (the reference by its own pipeline without the token filter), have two
file stores of the same names and weights, and show locations.
"""

import json
import os
import shutil
import subprocess
import urllib.request

from rig.ports import free_port
from rig.processes import Server
from rig.waiting import Failure

DISK_FORMATS = ["ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "iso", "ploop", "gpt"]
METHODS = ["glance-direct", "web-download", "copy-image"]

REFERENCE = """
[DEFAULT]
log_file = {d}/reference.log
enabled_backends = store1:file,store2:file
enabled_import_methods = [{methods}]
show_multiple_locations = true
show_image_direct_url = true
worker_self_reference_url = {url}
image_cache_dir = {d}/cache
[database]
connection = sqlite:///{d}/reference.db?timeout=30
[glance_store]
default_backend = store1
[store1]
filesystem_store_datadir = {d}/store1
weight = 100
[store2]
filesystem_store_datadir = {d}/store2
weight = 50
[os_glance_staging_store]
filesystem_store_datadir = {d}/staging
[os_glance_tasks_store]
filesystem_store_datadir = {d}/tasks
[import_filtering_opts]
allowed_hosts = [127.0.0.1]
allowed_ports = []
[wsgi]
python_interpreter = {python}
[paste_deploy]
flavor = cachemanagement
[image_format]
disk_formats = {disk_formats}
[oslo_policy]
policy_file = {d}/etc/policy.yaml
[oslo_concurrency]
lock_path = {d}/lock
"""

NODE = """
[node]
data_dir = "{d}/data"
keep_free = "0B"
[api]
listen = "127.0.0.1:{port}"
show_image_direct_url = true
show_multiple_locations = true
[admin]
listen = "127.0.0.1:{admin}"
[auth]
mode = "trusted-headers"
[cache]
size = "64MiB"
keep_free = "0B"
legacy_api = true
[image_format]
disk_formats = [{disk_formats}]
[import.uri_filter]
allowed_hosts = ["127.0.0.1"]
allowed_ports = []
[[stores]]
name = "store1"
type = "file"
path = "{d}/store1"
default = true
weight = 100
[[stores]]
name = "store2"
type = "file"
path = "{d}/store2"
weight = 50
"""


class Service:
    """A started process. `name` is for messages, `folder` what answers must not be compared by."""

    def __init__(self, name, folder, port):
        self.name, self.folder, self.port = name, folder, port
        self.url = f"http://127.0.0.1:{port}"
        self.server = None

    def start(self, command, ready, **environment):
        log = os.path.join(self.folder, "output.log")
        self.server = Server(command, log, ready, cwd=self.folder, env=os.environ | environment)
        self.server.start()
        try:
            self.server.wait_until_ready()
        except Failure:
            self.stop()
            raise
        return self

    def stop(self):
        if self.server:
            self.server.stop(20)


def fresh(folder, *below):
    shutil.rmtree(folder, ignore_errors=True)
    for name in below or ("",):
        os.makedirs(os.path.join(folder, name))
    return folder


def defined_properties(service):
    """The definitions of custom properties that a node has without a file of them; the reference's
    package has none."""
    request = urllib.request.Request(service.url + "/v2/schemas/image",
                                     headers={"X-Identity-Status": "Confirmed", "X-Roles": "reader"})
    with urllib.request.urlopen(request) as answer:
        properties = json.load(answer)["properties"]
    return {name: {key: value for key, value in one.items() if key != "is_base"}
            for name, one in properties.items() if one.get("is_base") is False}


def configure_reference(folder, venv, properties, anonymous=False, more=""):
    """Writes the configuration and the database of `reference`, and returns the service without starting it."""
    folder = fresh(folder, "etc", "store1", "store2", "staging", "tasks", "cache")
    service = Service("reference", folder, free_port())
    config = os.path.join(folder, "etc", "glance-api.conf")
    python = os.path.join(venv, "bin", "python")
    with open(config, "w") as file:
        file.write(REFERENCE.format(d=folder, url=service.url, python=python,
                                    methods=",".join(METHODS), disk_formats=",".join(DISK_FORMATS)) + more)
    with open(os.path.join(folder, "etc", "policy.yaml"), "w") as file:
        file.write('{"context_is_admin": "@"}\n' if anonymous else "{}\n")
    with open(os.path.join(folder, "etc", "schema-image.json"), "w") as file:
        json.dump(properties, file)
    with open(os.path.join(venv, "etc/glance/glance-api-paste.ini")) as file:
        paste = file.read().replace("osprofiler ", "")
    if not anonymous:
        # The filter that reads the headers which the token filter would have set.
        paste = paste.replace("unauthenticated-context ", "context ")
    with open(os.path.join(folder, "etc", "glance-api-paste.ini"), "w") as file:
        file.write(paste.replace("/etc/glance/healthcheck_disable", os.path.join(folder, "disable")))
    manage = [os.path.join(venv, "bin", "glance-manage"), "--config-file", config]
    subprocess.run([*manage, "db_sync"], check=True, capture_output=True)
    return service


def reference(folder, venv, properties, anonymous=False, more=""):
    """The reference on SQLite, one process with one thread. It believes identity headers, or takes everybody for an
    admin, as clients without a token need it. `more` ends its configuration."""
    service = configure_reference(folder, venv, properties, anonymous, more)
    command = [os.path.join(venv, "bin", "uwsgi"), "--http", f"127.0.0.1:{service.port}",
               "--http-chunked-input", "--http-auto-chunked", "--http-raw-body",
               "--wsgi-file", os.path.join(os.path.dirname(os.path.abspath(__file__)), "glance_wsgi.py"),
               "--master", "--die-on-term",
               "--processes", "1", "--threads", "1", "--enable-threads", "--lazy-apps", "--need-app",
               "--buffer-size", "65535", "--add-header", "Connection: close", "--disable-logging",
               "--virtualenv", venv]
    return service.start(command, service.url + "/healthcheck",
                         OS_GLANCE_CONFIG_DIR=os.path.join(folder, "etc"))


def node(folder, binary, more="", **environment):
    """The node, as far as it can be configured like the reference. `more` ends its configuration."""
    folder = fresh(folder, "store1", "store2")
    service = Service("node", folder, free_port())
    admin = free_port()
    config = os.path.join(folder, "glimpse.toml")
    with open(config, "w") as file:
        formats = ", ".join(f'"{name}"' for name in DISK_FORMATS)
        file.write(NODE.format(d=folder, port=service.port, admin=admin, disk_formats=formats) + more)
    return service.start([binary, "serve", "--config", config], f"http://127.0.0.1:{admin}/ready", **environment)
