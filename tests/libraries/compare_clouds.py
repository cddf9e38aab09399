"""Compares how Glimpse and openstacksdk read clouds.yaml, secure.yaml, profiles and OS_* variables.

Each case is a folder of generated files and a set of variables. Both clients log in to a mock Keystone on loopback and
list images. They must send the same login and choose the same endpoint. Where openstacksdk refuses a case, Glimpse may
accept it, but must not crash. Where openstacksdk does not trust the mock's certificate, Glimpse must not either.
"""

import argparse
import contextlib
import datetime
import http.server
import ipaddress
import json
import logging
import os
import random
import ssl
import subprocess
import sys
import tempfile
import threading
import urllib.parse
import warnings
from pathlib import Path

import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from keystoneauth1 import exceptions
from openstack.config import loader

REGIONS = ["North", "South", "East"]
INTERFACES = ["public", "internal", "admin"]
UNTRUSTED = "the certificate is not trusted"


class Keystone(http.server.BaseHTTPRequestHandler):
    """Accepts any login and notes it. Every other path is an empty Image API or Keystone's version document."""

    seen = {}

    def log_message(self, *_):
        pass

    def answer(self, status, body):
        body = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("X-Subject-Token", "token")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if "/v2/images" in self.path:
            self.seen["endpoint"] = self.path.split("/v2/images")[0]
            return self.answer(200, {"images": []})
        link = {"rel": "self", "href": self.server.url + self.path.rstrip("/").removesuffix("/v3") + "/v3"}
        self.answer(200, {"version": {"id": "v3.14", "status": "stable", "links": [link]}})

    def do_POST(self):
        self.seen["path"] = self.path
        self.seen["login"] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        url = self.server.url
        catalog = [
            {
                "type": kind,
                "name": name,
                "endpoints": [
                    {"interface": interface, "region_id": region, "url": f"{url}/{name}/{region}/{interface}"}
                    for region in REGIONS
                    for interface in INTERFACES
                ],
            }
            for kind, name in [("image", "glance"), ("image", "second"), ("pictures", "third")]
        ]
        self.answer(201, {"token": {"methods": [], "expires_at": "2999-01-01T00:00:00Z", "catalog": catalog}})


def make_certificate(name):
    """Returns a self-signed certificate for 127.0.0.1 and its key, both in PEM format."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    subject, day = x509.Name.from_rfc4514_string(f"CN={name}"), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, now - day, now + day)
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return certificate.public_bytes(pem).decode(), private.decode()


def serve(port, pem=None):
    """Starts a mock Keystone and returns its URL. It uses TLS if `pem` has a certificate and its key."""
    server = http.server.HTTPServer(("127.0.0.1", port), Keystone)
    server.url = f"{'https' if pem else 'http'}://127.0.0.1:{server.server_port}"
    if pem:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with tempfile.NamedTemporaryFile("w") as file:
            print(pem, file=file, flush=True)
            context.load_cert_chain(file.name)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.url


class Generator:
    def __init__(self, seed, url, tls_url, certificates):
        self.random = random.Random(seed)
        self.url = url
        self.tls_url = tls_url
        self.certificates = certificates

    def word(self):
        return self.random.choice(["a", "b c", "é", "#1", "x: y", "12", "no", "*z"]) + str(self.random.randrange(99))

    def some(self, names, chance):
        return {name: self.word() for name in names if self.random.random() < chance}

    def settings(self):
        """Returns the settings of a complete cloud: those of `auth`, and the others."""
        pick = self.random.choice
        kind = pick([None, None, "password", "v3password", "token", "v3token", "v3applicationcredential"])
        top = {"auth_type": kind} if kind else {}
        auth = {"auth_url": self.url + pick(["/v3", "/v3/", "/identity", "/{region_name}/v3"])}
        if kind in ("token", "v3token"):
            auth[pick(["token", "auth_token"])] = self.word()
        else:
            auth |= self.some([pick(["user_domain_id", "user_domain_name"])], 1) | self.some(["user_id"], 0.2)
            auth["username"] = self.word()
            if kind == "v3applicationcredential":
                name = pick(["application_credential_id", "application_credential_name"])
                auth |= self.some([name, "application_credential_secret"], 1)
            else:
                auth["password"] = pick([self.word(), "{region_name}", 1234])
        if kind != "v3applicationcredential":
            auth |= self.scope(has_default=kind in (None, "password", "token"), auth=auth)
        choices = {
            "interface": INTERFACES + ["internalURL"],
            "endpoint_type": INTERFACES + ["adminURL"],
            pick(["image_interface", "image_endpoint_type"]): INTERFACES,
            "image_region_name": REGIONS,
            "image_service_type": ["image", "pictures"],
            "image_service_name": ["glance", "second"],
            pick(["image_endpoint_override", "image_endpoint"]): [self.url + "/own", self.url + "/own/{region_name}"],
        }
        top |= {name: pick(values) for name, values in choices.items() if self.random.random() < 0.15}
        return auth, top

    def scope(self, has_default, auth):
        pick = self.random.choice
        if self.random.random() < 0.2:
            return pick([{"system_scope": "all"}, *(self.some([name], 1) for name in ["trust_id", "domain_name"])])
        names = ["project_id", "project_name", "project_name", "tenant_name", "tenant_id"]
        domains = ["project_domain_id", "project_domain_name", "domain_id", "domain_name"]
        domains += ["default_domain_id", "default_domain_name"] if has_default else []
        domain = pick(domains)
        if not domain.startswith("project") and self.random.random() < 0.7:
            auth.pop("user_domain_id", None)
            auth.pop("user_domain_name", None)
        return self.some([pick(names), domain], 1) | self.some(names + domains, 0.08)

    def regions(self, is_profile):
        names = self.random.sample(REGIONS, 2)
        values = {"interface": self.random.choice(INTERFACES), "auth": {"auth_url": self.url + "/regional/v3"}}
        # openstacksdk takes a profile's region_name for one name, whatever its form.
        forms = [names[0]] if is_profile else [names[0], ",".join(names), names]
        lists = [names, [{"name": names[0], "values": values}, {"name": names[1]}]]
        return self.random.choice([{"region_name": form} for form in forms] + [{"regions": form} for form in lists])

    def tls_case(self):
        """Returns a case that varies verify, insecure and cacert, in a file or in variables."""
        pick = self.random.choice
        auth = {"auth_url": self.tls_url + "/v3", "user_id": "u", "password": "w", "project_id": "p"}
        paths = [f"~/{name}" for name in self.certificates]
        # Glimpse also takes "1", "yes" and "on" for true. openstacksdk takes those strings for false.
        choices = {"insecure": [True, False, "True", "false", "no"], "cacert": paths}
        is_file = self.random.random() < 0.7
        choices |= {"verify": [True, False, 0, 1, *self.certificates]} if is_file else {}
        top = {name: pick(values) for name, values in choices.items() if self.random.random() < 0.5}
        top["auth_type"] = "v3password"
        if not is_file:
            variables = {f"OS_{name.upper()}": str(value) for name, value in (auth | top).items()}
            return self.certificates, variables, None, None
        text = yaml.safe_dump({"clouds": {"c": top | {"auth": auth}}})
        return self.certificates | {"clouds.yaml": text}, {}, "c", None

    def case(self):
        """Returns files by name, variables, and the arguments --os-cloud and --os-region-name."""
        pick = self.random.choice
        if self.random.random() < 0.15:
            return self.tls_case()
        auth, top = self.settings()
        if self.random.random() < 0.2:
            settings = auth | top | {"region_name": pick(REGIONS)}
            # openstacksdk expands {region_name} only in an auth_url inside `auth`.
            settings["auth_url"] = settings["auth_url"].replace("{region_name}", "identity")
            return {}, {f"OS_{name.upper()}": str(value) for name, value in settings.items()}, None, None
        profile, cloud, secure = layers = [{"auth": {}} for _ in range(3)]
        for name, value in auth.items():
            layer = pick(layers + [cloud])
            is_beside = name != "auth_url" and "{" not in str(value) and self.random.random() < 0.15
            (layer if is_beside else layer["auth"])[name] = value
            if name in ("username", "password", "project_name", "token") and self.random.random() < 0.3:
                other = pick(layers)
                pick([other, other["auth"]])[name] = self.word()
        for name, value in top.items():
            pick(layers)[name] = value
        for layer in self.random.sample(layers, pick([1, 1, 2])):
            layer |= self.regions(is_profile=layer is profile)
        if self.random.random() < 0.2:
            cloud["interface"] = self.random.sample(INTERFACES, 2)
        files = {"clouds-public": {"public-clouds": {"ours": profile}}}
        if self.random.random() < 0.8:
            pick([cloud, secure])["profile"] = "ours"
        else:
            cloud = profile | cloud | {"auth": profile["auth"] | cloud["auth"], "profile": "unknown"}
        name = pick(["c", "c", None])
        files["clouds"] = {"clouds": {"c": cloud} | ({"alias": cloud} if name else {})}
        files["secure"] = {"clouds": {"c": secure}}
        variables = {}
        if name and self.random.random() < 0.3:
            # The cloud has its own values for these, so they must not count.
            variables = {"OS_AUTH_URL": self.url + "/other/v3", "OS_PASSWORD": "other", "OS_USERNAME": "other"}
            variables |= {"OS_TOKEN": "other"} | ({"OS_PROJECT_ID": "other"} if "project_name" in auth else {})
        if name and self.random.random() < 0.3:
            variables["OS_CLOUD"], name = name, None
        if self.random.random() < 0.2:
            variables["OS_REGION_NAME"] = pick(REGIONS)
        texts = {}
        for stem, content in files.items():
            extension = pick(["yaml", "yml", "json"])
            text = yaml.safe_dump(content, default_flow_style=pick([True, False]), sort_keys=False)
            text = json.dumps(content, indent=1) if extension == "json" else pick(["", "\ufeff", "---\n"]) + text
            texts[f"{stem}.{extension}"] = text.replace("\n", pick(["\n", "\r\n"]))
        return texts, variables, name, pick([None, None, None, *REGIONS])


def ask_sdk(folder, environment, name, region):
    """Returns what openstacksdk sends and chooses, or None if it refuses the case."""
    os.environ.clear()
    os.environ.update(environment)
    Keystone.seen.clear()
    paths = {stem: [str(path) for path in folder.glob(f"{stem}.*")] for stem in ["clouds", "secure", "clouds-public"]}
    # The `openstack` client passes this variable on as an argument; openstacksdk does not apply it to a named cloud.
    region = region or environment.get("OS_REGION_NAME")
    try:
        config = loader.OpenStackConfig(
            config_files=paths["clouds"], secure_files=paths["secure"], vendor_files=paths["clouds-public"]
        )
        cloud = config.get_one(name, **({"region_name": region} if region else {}))
        session = cloud.get_session()
        catalog = session.auth.get_access(session).service_catalog
        endpoint = cloud.get_endpoint("image") or catalog.url_for(
            service_type=cloud.get_service_type("image"),
            service_name=cloud.get_service_name("image"),
            interface=cloud.get_interface("image"),
            region_name=cloud.get_region_name("image"),
        )
    except exceptions.SSLError:
        return UNTRUSTED
    except Exception:
        return None
    return Keystone.seen | {"endpoint": urllib.parse.urlsplit(endpoint).path}


def ask_glimpse(binary, folder, environment, name, region, url):
    Keystone.seen.clear()
    words = [binary, "image", "list"]
    words += ["--os-cloud", name] if name else []
    words += ["--os-region-name", region] if region else []
    # Without a cloud, the command asks the local node.
    environment = environment | {"GLIMPSE_API__LISTEN": url.removeprefix("http://")}
    done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode in (0, 1, 2), done.stderr
    if done.returncode == 1 and "certificate" in done.stderr and not Keystone.seen:
        return UNTRUSTED
    return dict(Keystone.seen) if done.returncode == 0 else done.stderr


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", required=True, type=os.path.abspath, help="the glimpse binary")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=400)
    parser.add_argument("--port", type=int, default=0, help="port of the mock Keystone")
    parser.add_argument("--tls-port", type=int, default=0, help="port of the mock Keystone with TLS")
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable()
    certificate, key = make_certificate("right")
    certificates = {"right.pem": certificate, "wrong.pem": make_certificate("wrong")[0]}
    url = serve(options.port)
    generator = Generator(options.seed, url, serve(options.tls_port, certificate + key), certificates)
    compared = different = 0
    for number in range(options.cases):
        files, variables, name, region = generator.case()
        with tempfile.TemporaryDirectory() as home:
            folder = Path(home)
            for file, text in files.items():
                (folder / file).write_bytes(text.encode())
            environment = variables | {"HOME": home, "XDG_CONFIG_DIRS": home}
            with contextlib.chdir(folder):
                expected = ask_sdk(folder, environment, name, region)
            found = ask_glimpse(options.node, folder, environment, name, region, url)
        compared += expected is not None
        if expected is not None and found != expected:
            different += 1
            print(f"case {number}: cloud {name}, region {region}, {variables}", *files.items(), sep="\n")
            print(f"openstacksdk: {expected}\nGlimpse:      {found}\n")
    print(f"seed {options.seed}: {compared} of {options.cases} cases compared, {different} differ")
    return different > 0 or compared < options.cases / 2


if __name__ == "__main__":
    sys.exit(main())
