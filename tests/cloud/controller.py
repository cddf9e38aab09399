"""Sets up and starts the controller's services. Only the tests need Cinder, and only the benchmark needs Glance."""

import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pymysql
from api import AUTH_URL, NODE, Client
from machines import CONTROL, EVENTLET, STATE, THREADING

# Each user has a project of the same name. `host` is the edge's login.
ROLES = {"service": ["admin", "service"], "demo": ["member"], "host": ["image-host"]}
CATALOG = {
    "image": NODE,
    "placement": "http://control:8778",
    "compute": "http://control:8774/v2.1",
    "network": "http://control:9696",
    "block-storage": "http://control:8776/v3",
}


def sql(query, *values):
    with pymysql.connect(unix_socket="/run/mariadb.sock", autocommit=True) as connection:
        cursor = connection.cursor()
        cursor.execute(query, values)
        return cursor.fetchall()


def once(step: Callable[[], None]) -> Callable[[], None]:
    """Runs a step once in the life of the cloud."""

    @functools.wraps(step)
    def run():
        done = STATE / f"run/{step.__name__}.done"
        if not done.exists():
            step()
            done.touch()

    return run


@once
def start_database():
    CONTROL.run("mariadb-install-db --no-defaults --user=root --datadir=/srv/mariadb --skip-test-db")
    CONTROL.start("mariadb", "rabbitmq")
    CONTROL.wait_for_port("mariadb", 3306)
    for name in ("keystone", "placement", "nova_api", "nova", "nova_cell0", "cinder", "glance"):
        sql(f"create database {name} character set utf8")


@once
def start_keystone():
    CONTROL.run("keystone-manage fernet_setup --keystone-user root --keystone-group root")
    CONTROL.run("keystone-manage db_sync")
    CONTROL.run(
        "keystone-manage bootstrap --bootstrap-password secret"
        f" --bootstrap-public-url {AUTH_URL} --bootstrap-internal-url {AUTH_URL}"
    )
    CONTROL.start("keystone")
    CONTROL.wait_for_port("keystone", 5000)
    identity = Client("admin").identity

    def create(kind, **fields):
        return identity.post(f"/{kind}s", json={kind: fields}).json()[kind]["id"]

    create("role", name="image-host")
    role_ids = {role["name"]: role["id"] for role in identity.get("/roles").json()["roles"]}
    for name, roles in ROLES.items():
        project = create("project", name=name, domain_id="default")
        user = create("user", name=name, password="secret", domain_id="default")
        for role in roles:
            identity.put(f"/projects/{project}/users/{user}/roles/{role_ids[role]}")
    for kind, url in CATALOG.items():
        create("endpoint", service_id=create("service", type=kind, name=kind), interface="public", url=url)


@once
def create_nova_databases():
    CONTROL.run("placement-manage db sync")
    for command in ("api_db sync", "cell_v2 map_cell0", "cell_v2 create_cell --name cell1", "db sync"):
        CONTROL.run(f"nova-manage {command}")


@once
def start_nova():
    CONTROL.start("placement", "neutron")
    CONTROL.wait_for_port("rabbitmq", 5672)
    CONTROL.wait_for_port("placement", 8778)
    CONTROL.start("nova-conductor", "nova-scheduler", "nova-api")
    CONTROL.wait_for_port("nova-api", 8774)
    for service in ("nova-conductor", "nova-scheduler"):
        CONTROL.wait_for(service, functools.partial(sql, "select id from nova.services where `binary` = %s", service))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: host.configure(), (THREADING, EVENTLET)))
    CONTROL.run("nova-manage cell_v2 discover_hosts")
    compute = Client("admin").compute
    for name, ram, disk in (("tiny", 192, 1), ("small", 256, 2), ("debian", 512, 0)):
        compute.post("/flavors", json={"flavor": {"id": name, "name": name, "ram": ram, "disk": disk, "vcpus": 1}})


@once
def start_cinder():
    CONTROL.run("cinder-manage db sync")
    CONTROL.start("cinder-api", "cinder-scheduler", "cinder-volume")
    CONTROL.wait_for_port("cinder-api", 8776)
    volume = Client("admin").volume
    # The API answers 500 if it asks the scheduler before that listens.
    pools = "/scheduler-stats/get_pools"
    CONTROL.wait_for("cinder-volume", lambda: volume.get(pools, raise_exc=False).json().get("pools"))


@once
def create_glance_database():
    CONTROL.run("glance-manage db_sync")


def start_glance():
    create_glance_database()
    CONTROL.start("glance")
    CONTROL.wait_for_port("glance", 9293)


def start():
    start_database()
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda step: step(), (start_keystone, create_nova_databases)))
    # A cloud that was kept may still run another binary.
    for host in (THREADING, EVENTLET):
        host.stop("edge")
        host.stop_mount()
    CONTROL.stop("node")
    CONTROL.start("node")
    CONTROL.wait_for_port("node", 9292)
    start_nova()
