"""HAProxy passes TCP through to nodes and an edge, with and without TLS, in both versions of the PROXY protocol."""

import http.client
import os
import ssl
import subprocess
from functools import partial

from lab import Lab, until, upload

NODE, EDGE, TLS_NODE, PROXY = "127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.10"
SOURCES = f'api.proxy_protocol_sources = ["{PROXY}"]\n'
# Each port of HAProxy, with the name and address of its server and the options for it.
FRONTENDS = {
    8001: ("tls-node", TLS_NODE, "send-proxy check-ssl check-send-proxy verify none"),
    8002: ("tls-node", TLS_NODE, "send-proxy-v2 check-ssl check-send-proxy verify none"),
    8003: ("edge", EDGE, "send-proxy"),
    8004: ("edge", EDGE, "send-proxy-v2 proxy-v2-options crc32c"),
    8005: ("node", NODE, "send-proxy-v2"),
}


def start_servers(lab: Lab) -> None:
    options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=api -keyout api.key"
    options += f" -out api.pem -addext subjectAltName=IP:{PROXY} -addext basicConstraints=CA:FALSE"
    subprocess.run(["openssl", *options.split()], cwd=lab.directory, check=True, capture_output=True)
    for name, host, keys in (
        ("node", NODE, ""),
        ("edge", EDGE, f'edge.upstream = "http://{NODE}:9292"'),
        ("tls-node", TLS_NODE, 'api.tls = {cert = "api.pem", key = "api.key"}'),
    ):
        lab.configure(name, host, SOURCES + keys)
        lab.serve(name)
        lab.wait_until_ready(host)
    config = "defaults\n  mode tcp\n  timeout connect 10s\n  timeout client 1m\n  timeout server 1m\n"
    for port, (name, host, options) in FRONTENDS.items():
        config += f"listen port-{port}\n  bind {PROXY}:{port}\n  option httpchk GET /healthcheck\n"
        config += f"  server {name} {host}:9292 source {PROXY} check inter 1s {options}\n"
    lab.spawn("haproxy", "haproxy", "-db", "-f", lab.write("haproxy.cfg", config))


def fetch(lab: Lab, port: int, client: str, path: str) -> bytes:
    connection = http.client.HTTPConnection(PROXY, port, 30, (client, 0))
    if FRONTENDS[port][0] == "tls-node":
        context = ssl.create_default_context(cafile=lab.directory / "api.pem")
        connection = http.client.HTTPSConnection(PROXY, port, timeout=30, source_address=(client, 0), context=context)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200, (port, response.status)
        return response.read()
    finally:
        connection.close()


def count_requests(lab: Lab, name: str, client: str) -> int:
    records = lab.log_records(name)
    return sum(record.get("client.address") == client and record.get("http.status") == 200 for record in records)


def run(lab: Lab) -> None:
    start_servers(lab)
    data = os.urandom(8 << 20)
    # This client is not a named proxy, so it needs no header.
    image = upload(f"http://{NODE}:9292", data)
    for port, (name, _, _) in FRONTENDS.items():
        client = f"127.0.1.{port - 8000}"
        assert b"images" in until(f"port {port} responds", partial(fetch, lab, port, client, "/v2/images"))
        if name != "tls-node":
            assert fetch(lab, port, client, image) == data
        until(f"{name} logs {client} as the client", partial(count_requests, lab, name, client))
    for name in ("node", "edge", "tls-node"):
        until(f"a health check of {name} has passed", partial(count_requests, lab, name, PROXY))
    assert "is DOWN" not in lab.log("haproxy").read_text()
