"""The node's configuration: `glimpse config from-glance` makes it of a file like the reference's own.

What such a file does not say (where the node keeps its registry, how large its cache is) comes by the
environment, which goes before the file.
"""

import os
import shutil
import subprocess
import sys

from rig.keystone import SERVICE_PASSWORD

# The exit code of a conversion that left something out that changes what the node does.
LOST = 3

# The store that takes the uploads of each suite; every node has all of them.
DEFAULT_STORE = {"tempest": "rbd", "tempest-lax": "swift", "tempest-formats": "s3"}

# `stores` is ordered by weight, and Tempest expects it in alphabetical order, so the weights fall in that order.
GLANCE = """
[DEFAULT]
bind_host = 127.0.0.1
bind_port = {port}
enabled_backends = store1:file,rbd:rbd,s3:s3,{swift}web:http
enabled_import_methods = [glance-direct,web-download,copy-image,glance-download]
show_multiple_locations = true
show_image_direct_url = true
worker_self_reference_url = http://127.0.0.1:{port}
public_endpoint = {url}
image_cache_dir = {folder}/cache-{number}
image_cache_max_size = 21474836480
do_secure_hash = {strict}
image_tag_quota = 128
image_member_quota = 128
[database]
connection = sqlite:///{folder}/glance.db
[glance_store]
default_backend = {default}
[store1]
filesystem_store_datadir = {folder}/store1
weight = 200
[rbd]
rbd_store_ceph_conf = {servers[RBD_STORE_CEPH_CONF]}
rbd_store_user = {servers[RBD_STORE_USER]}
rbd_store_pool = {servers[RBD_STORE_POOL]}
weight = 400
[s3]
s3_store_host = {servers[RGW_S3_ENDPOINT]}
s3_store_access_key = {servers[RGW_S3_ACCESS_KEY]}
s3_store_secret_key = {servers[RGW_S3_SECRET_KEY]}
s3_store_bucket = tempest
s3_store_bucket_url_format = path
s3_store_create_bucket_on_put = true
weight = 300
[swift]
swift_store_auth_version = 1
swift_store_auth_address = {servers[SWIFT_AUTH_URL]}
swift_store_user = {servers[SWIFT_USER]}
swift_store_key = {servers[SWIFT_KEY]}
swift_store_container = tempest
swift_store_create_container_on_put = true
weight = 100
[web]
[os_glance_staging_store]
filesystem_store_datadir = {folder}/staging-{number}
[os_glance_tasks_store]
filesystem_store_datadir = {folder}/tasks-{number}
[import_filtering_opts]
allowed_hosts = [127.0.0.1]
allowed_ports = []
[paste_deploy]
flavor = keystone+cachemanagement
[image_format]
disk_formats = ami,ari,aki,vhd,vhdx,vmdk,raw,qcow2,vdi,iso,ploop,gpt
require_image_format_match = {strict}
[image_import_opts]
image_import_plugins = [{plugins}]
[image_conversion]
output_format = raw
[oslo_policy]
policy_file = {folder}/policy.yaml
enforce_scope = true
enforce_new_defaults = true
[keystone_authtoken]
www_authenticate_uri = {keystone}
auth_url = {keystone}
auth_type = password
username = glance
password = {password}
project_name = service
user_domain_id = default
project_domain_id = default
service_type = image
"""


def database(home, folder, number):
    """Its URL for that node, which on Galera has a server of its own. For the first one it is made anew."""
    if home == "sqlite":
        return f"sqlite:///{folder}/glance.db"
    ports = os.environ["MARIADB_PORTS"].split()
    port = ports[number % len(ports)]
    if number == 0:
        subprocess.run(["mariadb", "--no-defaults", "-uroot", "-h127.0.0.1", "-P", port, "-e",
                        "DROP DATABASE IF EXISTS image_tempest; CREATE DATABASE image_tempest"], check=True)
    return f"mysql://image:imagepass@127.0.0.1:{port}/image_tempest"


def folder_of(work, suite):
    return os.path.join(work, f"node-{suite}")


def glance(folder, suite, keystone, url, port, number, beside):
    """The text of a glance-api.conf. `beside` the reference there is no Swift, to which that logs in by Keystone only."""
    return GLANCE.format(swift="" if beside else "swift:swift,",
                         folder=folder, url=url, port=port, number=number, servers=os.environ, default=DEFAULT_STORE[suite],
                         strict=str(suite != "tempest-lax").lower(), keystone=keystone,
                         plugins="'image_conversion'" if suite == "tempest-formats" else "'no_op'",
                         password=SERVICE_PASSWORD)


def configure(work, suite, binary, keystone, url, port, admin, number, internal, home, beside):
    """The configuration of a fresh node that clients reach at `url`; its path and the environment to start it in.
    `number`: which one it is of those that hear each other at the ports `internal`. The first makes the folder, in
    which all have the same stores, and the database, if `home` is one."""
    folder = folder_of(work, suite)
    if number == 0:
        shutil.rmtree(folder, ignore_errors=True)
        os.makedirs(folder)
    with open(os.path.join(folder, "policy.yaml"), "w") as file:
        file.write("{}\n")
    theirs = os.path.join(folder, f"glance-api-{number}.conf")
    with open(theirs, "w") as file:
        file.write(glance(folder, suite, keystone, url, port, number, beside))
    made = subprocess.run([binary, "config", "from-glance", theirs], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    if made.returncode not in (0, LOST):
        sys.exit(f"config from-glance ended with {made.returncode}: {made.stderr.decode()}")
    print(made.stderr.decode())
    config = os.path.join(folder, f"glimpse-{number}.toml")
    with open(config, "wb") as file:
        file.write(made.stdout)
    members = [f"node-{other}@127.0.0.1:{port}" for other, port in enumerate(internal)]
    cluster = {} if len(internal) == 1 else {
        "GLIMPSE_NODE__NAME": f"node-{number}", "GLIMPSE_CLUSTER__LISTEN": f"127.0.0.1:{internal[number]}",
        "GLIMPSE_CLUSTER__BOOTSTRAP": ",".join(members),
    }
    if home != "replicated":
        cluster.pop("GLIMPSE_CLUSTER__BOOTSTRAP", None)
        cluster |= {"GLIMPSE_REGISTRY__TYPE": home, "GLIMPSE_REGISTRY__URL": database(home, folder, number),
                    "GLIMPSE_REGISTRY__WORKER_SELF_REFERENCE_URL": f"http://127.0.0.1:{port}"}
        subprocess.run([binary, "registry", "migrate", "--config", config], check=True, env=os.environ | cluster)
    return config, cluster | {
        "GLIMPSE_ADMIN__LISTEN": f"127.0.0.1:{admin}",
        "GLIMPSE_NODE__DATA_DIR": os.path.join(folder, f"data-{number}"), "GLIMPSE_NODE__KEEP_FREE": "0B",
        "GLIMPSE_CACHE__SIZE": "64MiB", "GLIMPSE_CACHE__KEEP_FREE": "0B",
    }
