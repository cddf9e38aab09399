"""`glimpse catalog sync --prune` asks Nova before it deletes."""

import hashlib
import json
import os
import uuid

import pytest
from api import AUTH_URL, NODE, Client
from machines import CONTROL, SKIP, THREADING
from rig.web import serve_files

LOGIN = (
    f"OS_AUTH_URL={AUTH_URL} OS_USERNAME=admin OS_PASSWORD=secret OS_PROJECT_NAME=admin "
    "OS_USER_DOMAIN_ID=default OS_PROJECT_DOMAIN_ID=default"
)


@pytest.fixture
def mirror(tmp_path):
    with serve_files(tmp_path) as server:
        yield server.url


def test_prune_keeps_a_version_that_another_project_uses(admin, mirror, tmp_path):
    (tmp_path / "catalog.toml").write_text(f"""
        [images.{uuid.uuid4()}]
        url = "{mirror}/disk.raw"
        checksums = "SUMS"
        disk_format = "raw"
        os = "debian 13"
        login = "none"
        keep = 1
        min_ram = 64
        properties = {{ architecture = "x86_64", hw_disk_bus = "virtio", replace_frequency = "daily" }}
    """)

    def sync():
        command = f"env {LOGIN} glimpse catalog sync {tmp_path}/catalog.toml --prune --endpoint {NODE} -o json"
        return {line["action"]: line for line in json.loads(CONTROL.run(command))}

    def release():
        data = bytes(1 << 20) + os.urandom(1 << 20)
        (tmp_path / "disk.raw").write_bytes(data)
        (tmp_path / "SUMS").write_text(f"{hashlib.sha256(data).hexdigest()}  disk.raw\n")
        return sync()["import"]["id"]

    THREADING.configure(edge_nova=SKIP)
    admin.schedule_on(THREADING)
    old = release()
    Client().create_server(old).wait_for("ACTIVE")
    release()
    admin.image.patch(
        f"/images/{old}",
        data=json.dumps([{"op": "replace", "path": "/glimpse_catalog_hidden_at", "value": "2020-01-01T00:00:00Z"}]),
        headers={"Content-Type": "application/openstack-images-v2.1-json-patch"},
    )
    assert "a server in region" in sync()["keep"]["detail"]

    admin.delete_servers()
    assert sync()["delete"]["id"] == old
    assert admin.image.get(f"/images/{old}", raise_exc=False).status_code == 404
