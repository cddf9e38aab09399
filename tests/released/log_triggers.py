"""Provides activities that make the core modules of a node log. `log_targets.py` assigns them to log targets.

Each activity takes a sandbox and extra settings, starts a node, and returns that node.
"""

import base64
import json
import socket

import dataset
import ports
from dataset import ID, IMAGE
from nodes import TIMEOUT_SECONDS, Node, cluster_node, s3_store, send


def start_node(sandbox, **settings):
    return Node(sandbox, "node", **settings).start()


def send_anonymous_request(sandbox, **settings):
    node = start_node(sandbox, **settings)
    send(node.port, "GET", "/v2/images")
    return node


def run_worker(sandbox, **settings):
    node = start_node(sandbox, **settings)
    node.admin("/workers/cleaner/run", "POST")
    return node


def reload_config(sandbox, **settings):
    node = start_node(sandbox, **settings)
    node.admin("/reload", "POST")
    return node


def reopen_registry(sandbox, **settings):
    node = start_node(sandbox, **settings)
    node.run("registry", "reopen", "--yes", "--config", node.config)
    return node


def send_garbage(family, address):
    with socket.socket(family) as connection:
        connection.settimeout(TIMEOUT_SECONDS)
        connection.connect(address)
        connection.sendall(b"\xff" * 64)
        connection.recv(1024)
    return True


def send_invalid_http(sandbox, **settings):
    node = start_node(sandbox, **settings)
    send_garbage(socket.AF_INET, ("127.0.0.1", node.port))
    return node


def pin_image(sandbox, **settings):
    node = start_node(sandbox, **settings)
    dataset.add_image(node, "pinned", headers={"X-Image-Meta-Store": "second"})
    node.call("PUT", f"/v2/cache/pins/{ID['pinned']}")
    return node


def evict_image(sandbox, **settings):
    node = pin_image(sandbox, **settings)
    node.wait_for("the pinned image is cached", lambda: dataset.is_pinned(node))
    node.call("DELETE", f"/v2/cache/{ID['pinned']}")
    return node


def import_image(sandbox, **settings):
    node = start_node(sandbox, **settings)
    dataset.stage_image(node, "shared")
    node.call("POST", IMAGE["shared"] + "/import", dataset.GLANCE_DIRECT, "alice")
    return node


def exceed_max_lateness(sandbox, **settings):
    """Sets a limit that ordinary timer jitter exceeds."""
    return start_node(sandbox, LIMITS__MAX_LATENESS="1ms", **settings)


def start_without_peers(sandbox, **settings):
    for port in ports.CLUSTER_PORTS[1:]:
        sandbox.unreachable_url(port)
    return cluster_node(sandbox, 1, **settings).spawn()


def start_offline_edge(sandbox, **settings):
    sandbox.unreachable_url(ports.UPSTREAM_PORT)
    return Node(sandbox, "edge", "edge.toml", **settings).spawn()


def send_invalid_nbd(sandbox, **settings):
    path = str(sandbox.root / "nbd.socket")
    edge = start_offline_edge(sandbox, EDGE__NBD=f'[{{socket = "{path}"}}]', **settings)
    return edge.wait_for("the NBD socket accepts a connection", lambda: send_garbage(socket.AF_UNIX, path))


def spawn_listening_node(sandbox, **settings):
    """Starts a node that may never become ready, because a service that it needs is unreachable."""
    node = Node(sandbox, "node", **settings).spawn()
    return node.wait_for("the API listens", lambda: send(node.port, "GET", "/versions"))


def use_unreachable_keystone(sandbox, **settings):
    keystone = {"AUTH__KEYSTONE__AUTH_URL": sandbox.unreachable_url() + "/v3", "AUTH__KEYSTONE__PASSWORD": "p"}
    node = spawn_listening_node(sandbox, AUTH__MODE="keystone", **keystone, **settings)
    send(node.port, "GET", "/v2/images", headers={"X-Auth-Token": "token"})
    return node


def use_unreachable_store(sandbox, **settings):
    node = spawn_listening_node(sandbox, STORES=s3_store(sandbox.unreachable_url()), **settings).wait_ready()
    dataset.add_image(node, "shared", upload=False)
    node.request("PUT", IMAGE["shared"] + "/file", b"data", "alice", dataset.OCTET_STREAM)
    return node


def use_unreachable_policy_server(sandbox, **settings):
    policy = sandbox.root / "policy.json"
    policy.write_text(json.dumps({"get_images": sandbox.unreachable_url() + "/check"}))
    node = start_node(sandbox, AUTH__POLICY_FILE=str(policy), **settings)
    node.request("GET", "/v2/images")
    return node


def import_without_ca_certificates(sandbox, **settings):
    url, empty = sandbox.unreachable_url(), sandbox.root / "no-certificates"
    empty.mkdir()
    (empty / "ca.pem").touch()
    allowed = {
        "IMPORT__URI_FILTER__ALLOWED_HOSTS": '["127.0.0.1"]',
        "IMPORT__URI_FILTER__ALLOWED_PORTS": f"[{url.rpartition(':')[2]}]",
    }
    node = Node(sandbox, "node", **allowed, **settings)
    node.env |= {"SSL_CERT_FILE": str(empty / "ca.pem"), "SSL_CERT_DIR": str(empty)}
    dataset.add_image(node.start(), "shared", upload=False)
    node.call("POST", IMAGE["shared"] + "/import", {"method": {"name": "web-download", "uri": url}}, "alice")
    return node


def start_with_damaged_cache_index(sandbox, **settings):
    sandbox.release.unpack("stopped")
    (sandbox.root / "stopped/data/cache/index.redb").write_bytes(b"damaged" * 1024)
    return Node(sandbox, "stopped", **settings).start()


def start_with_damaged_sql_mirror(sandbox, **settings):
    sandbox.release.unpack("sqlite")
    (sandbox.root / "sqlite/data/registry/mirror.redb").write_bytes(b"damaged" * 1024)
    return Node(sandbox, "sqlite", "sqlite.toml", **settings).start()


def der(tag, *parts):
    body = b"".join(parts)
    return bytes([tag, len(body)] if len(body) < 128 else [tag, 0x81, len(body)]) + body


def write_pem(path, label, data):
    path.write_text(f"-----BEGIN {label}-----\n{base64.encodebytes(data).decode()}-----END {label}-----\n")


def write_certificate(cert, key):
    """Writes an Ed25519 key and an unsigned X.509 certificate for it. A server does not verify its own certificate."""
    # The key pair is test 1 of RFC 8032, section 7.1.
    secret = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
    public = bytes.fromhex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a")
    integer, bits, octets, oid, time, sequence, explicit = 0x02, 0x03, 0x04, 0x06, 0x18, 0x30, 0xA0
    ed25519, empty_name = der(sequence, der(oid, b"\x2b\x65\x70")), der(sequence)
    version, serial = der(explicit, der(integer, b"\2")), der(integer, b"\1")
    validity = der(sequence, der(time, b"20000101000000Z"), der(time, b"99991231235959Z"))
    public_key = der(sequence, ed25519, der(bits, b"\0", public))
    body = der(sequence, version, serial, ed25519, empty_name, validity, empty_name, public_key)
    write_pem(cert, "CERTIFICATE", der(sequence, body, ed25519, der(bits, bytes(65))))
    write_pem(key, "PRIVATE KEY", der(sequence, der(integer, b"\0"), ed25519, der(octets, der(octets, secret))))


def change_certificate(sandbox, **settings):
    cert, key = sandbox.root / "cert.pem", sandbox.root / "key.pem"
    write_certificate(cert, key)
    node = start_node(sandbox, API__TLS__CERT=str(cert), API__TLS__KEY=str(key), **settings)
    cert.write_text(cert.read_text() + "\n")
    node.admin("/reload", "POST")
    return node
