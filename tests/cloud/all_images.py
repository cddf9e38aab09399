"""Gives edges the rule and the login for all images of the cloud, as docs/nova.md describes them."""

import json
import re

from api import AUTH_URL, Client
from machines import HERE, STATE, Host

MANUAL = (HERE / "../../docs/nova.md").read_text().split("\n## Offer tenants' images\n")[1].split("\n## ")[0]
BLOCKS: dict[str, str] = dict(re.findall(r"```(\w+)\n(.*?)```", MANUAL, re.DOTALL))
CLOUDS = STATE / "run/all-images.yaml"
NAME = "image-host"


def login() -> dict[str, str]:
    """Returns the application credential, and creates it at the first call in the life of the cloud."""
    if not CLOUDS.exists():
        identity = Client("admin").identity
        fields = {"name": NAME, "domain_id": "default"}
        role = identity.post("/roles", json={"role": {"name": NAME}}).json()["role"]["id"]
        project = identity.post("/projects", json={"project": fields}).json()["project"]["id"]
        user = identity.post("/users", json={"user": fields | {"password": "secret"}}).json()["user"]["id"]
        identity.put(f"/projects/{project}/users/{user}/roles/{role}")

        request = {"application_credential": {"name": "hosts", "access_rules": json.loads(BLOCKS["json"])}}
        created = Client(NAME).identity.post(f"/users/{user}/application_credentials", json=request).json()
        auth = {f"application_credential_{key}": created["application_credential"][key] for key in ("id", "secret")}
        cloud = {"auth_type": "v3applicationcredential", "auth": auth | {"auth_url": AUTH_URL}}
        CLOUDS.write_text(json.dumps({"clouds": {"host": cloud}}))
    return dict(json.loads(CLOUDS.read_text())["clouds"]["host"]["auth"])


def offer_all_images(host: Host, edge_nova: str = "") -> None:
    """The edge polls so rarely that only an event can tell it of a new image."""
    login()
    host.configure(edge_nova=f"{edge_nova}\n{BLOCKS['toml']}", credentials=CLOUDS, poll_interval="1h")
