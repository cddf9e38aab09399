"""The services that Glance needs. They run outside the hosts, on the cloud's virtual address."""

import keystoneauth1.identity
import keystoneauth1.session
from hosts import HERE, STATE, VIP, run, start, until

PASSWORD = "secret"
KEYSTONE = f"http://{VIP}:5000/v3"
ENDPOINT = f"http://{VIP}:9292"
KEYSTONE_CONF = f"""
[database]
connection = mysql+pymysql://root:{PASSWORD}@{VIP}/keystone
[token]
expiration = 14400
[identity]
password_hash_rounds = 4
[cache]
backend = dogpile.cache.memory
[fernet_tokens]
key_repository = {STATE}/fernet
[fernet_receipts]
key_repository = {STATE}/fernet
"""


def sql(statements):
    return run(f"mariadb --no-defaults --socket=/run/mariadb.sock -NB <<'END'\n{statements}\nEND")


def start_mariadb(more=""):
    """Starts a server with a binary log, as in Kolla, so that creating triggers needs a permission."""
    options = f"--no-defaults --user=root --datadir={STATE}/mariadb --tmpdir=/run --innodb-log-file-size=16M"
    run(f"mariadb-install-db {options} --skip-test-db")
    options += " --socket=/run/mariadb.sock --skip-name-resolve --log-bin --binlog-format=ROW --debug-no-sync"
    options += f" {more}"
    start("mariadb", f"exec mariadbd {options} --character-set-server=utf8 --innodb-flush-log-at-trx-commit=2")
    until("MariaDB starts", lambda: sql("select 1"))
    sql(f"grant all on *.* to root@'%' identified by '{PASSWORD}' with grant option")


def start_keystone():
    config = STATE / "keystone.conf"
    config.write_text(KEYSTONE_CONF)
    sql("create database keystone")
    run(f"""
        keystone-manage --config-file {config} fernet_setup --keystone-user root --keystone-group root
        keystone-manage --config-file {config} db_sync
        keystone-manage --config-file {config} bootstrap --bootstrap-password {PASSWORD} \
            --bootstrap-region-id RegionOne --bootstrap-public-url {KEYSTONE} --bootstrap-internal-url {KEYSTONE}
    """)
    start("keystone", f"OS_KEYSTONE_CONFIG_FILES={config} exec python {HERE}/../cloud/serve.py keystone.wsgi.api 5000")
    until("Keystone starts", lambda: run(f"curl -fsS {KEYSTONE}"))


def log_in():
    domains = {"user_domain_id": "default", "project_domain_id": "default"}
    login = keystoneauth1.identity.V3Password(KEYSTONE, PASSWORD, username="admin", project_name="admin", **domains)
    return keystoneauth1.session.Session(login)


def create(kind, **fields):
    return log_in().post(f"{KEYSTONE}/{kind}s", json={kind: fields}).json()[kind]["id"]


def create_service_user(name, role_name):
    session = log_in()
    user = create("user", name=name, password=PASSWORD, domain_id="default")
    (project,) = session.get(f"{KEYSTONE}/projects?name=service").json()["projects"]
    (role,) = session.get(f"{KEYSTONE}/roles?name={role_name}").json()["roles"]
    session.put(f"{KEYSTONE}/projects/{project['id']}/users/{user}/roles/{role['id']}")


def register_glance():
    """Creates Glance's user, endpoints and database, for the scenarios in which the tool does not."""
    create("project", name="service", domain_id="default")
    create_service_user("glance", "admin")
    service = create("service", name="glance", type="image")
    for interface in ("public", "internal"):
        create("endpoint", service_id=service, interface=interface, url=ENDPOINT, region_id="RegionOne")
    sql(f"create database glance; grant all on glance.* to glance@'%' identified by '{PASSWORD}'")
    sql("set global log_bin_trust_function_creators = 1")


def start_ceph():
    """Returns the directory with the configuration and the keyring of the user "image"."""
    run(f"SERVERS_DIR={STATE} CEPH_ADDRESS={VIP} CEPH_RGW=0 CEPH_MGR=0 {HERE}/../servers/ceph.sh up")
    return STATE / "ceph"


def issue_certificate(directory, hosts):
    """Writes a private CA and one certificate for all `hosts`, with Kolla's file names."""
    request = "openssl req -x509 -newkey rsa:2048 -nodes"
    addresses = ",".join(f"IP:{host.address}" for host in hosts)
    run(f"""
        mkdir -p {directory}/ca
        cd {directory}
        {request} -subj /CN=root -keyout root.key -out ca/root.crt
        {request} -subj /CN=backend -keyout backend-key.pem -out backend-cert.pem -CA ca/root.crt -CAkey root.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName={addresses}
    """)
