"""Gives edges a login with the role `image-host`, as docs/nova.md describes it."""

import json

from api import AUTH_URL, Client
from machines import STATE, Host

CLOUDS = STATE / "run/all-images.yaml"
NAME = "image-host"


def login() -> dict[str, str]:
    """Returns the application credential, and creates it at the first call in the life of the cloud."""
    if not CLOUDS.exists():
        identity = Client("admin").identity
        fields = {"name": NAME, "domain_id": "default"}
        role = identity.get(f"/roles?name={NAME}").json()["roles"][0]["id"]
        project = identity.post("/projects", json={"project": fields}).json()["project"]["id"]
        user = identity.post("/users", json={"user": fields | {"password": "secret"}}).json()["user"]["id"]
        identity.put(f"/projects/{project}/users/{user}/roles/{role}")

        request = {"application_credential": {"name": "hosts"}}
        created = Client(NAME).identity.post(f"/users/{user}/application_credentials", json=request).json()
        auth = {f"application_credential_{key}": created["application_credential"][key] for key in ("id", "secret")}
        cloud = {"auth_type": "v3applicationcredential", "auth": auth | {"auth_url": AUTH_URL}}
        CLOUDS.write_text(json.dumps({"clouds": {"host": cloud}}))
    return dict(json.loads(CLOUDS.read_text())["clouds"]["host"]["auth"])


def offer_all_images(host: Host, edge_nova: str = "") -> None:
    """The edge gets no rule. It polls so rarely that only an event can tell it of a new image."""
    login()
    host.configure(edge_nova=edge_nova, credentials=CLOUDS, poll_interval="1h")
