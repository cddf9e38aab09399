"""Ansible's modules `openstack.cloud.image` and `image_info`, run by ansible-playbook."""

import json
import os

import pytest
from cloud import run


@pytest.fixture
def play(cloud, alice, tmp_path):
    """Runs one task for each pair of module and arguments, as Alice, and returns their results."""

    def play(*steps):
        tasks = [{f"openstack.cloud.{module}": arguments} for module, arguments in steps]
        playbook = tmp_path / "playbook.json"
        playbook.write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
        settings = {"ANSIBLE_STDOUT_CALLBACK": "ansible.posix.json", "ANSIBLE_REMOTE_TMP": str(tmp_path)}
        program = cloud.paths["automation"] / "bin/ansible-playbook"
        output = run(program, playbook, env=os.environ | alice.environment | settings)
        return [task["hosts"]["localhost"] for task in json.loads(output)["plays"][0]["tasks"]]

    return play


def test_a_playbook_uploads_changes_and_removes_an_image(cloud, alice, play):
    image = {"name": "ansible", "filename": str(cloud.qcow2), "tags": ["base"], "min_ram": 128}
    created, repeated = play(("image", image), ("image", image))
    assert (created["changed"], repeated["changed"]) == (True, False)
    assert alice.serves(created["image"]["id"], cloud.qcow2)

    changes = {
        "min_ram": 256,
        "tags": ["base", "new"],
        "visibility": "community",
        "properties": {"os_distro": "debian"},
    }
    _, found = play(("image", image | changes), ("image_info", {"image": created["image"]["id"]}))
    [shown] = found["images"]
    assert (shown["min_ram"], sorted(shown["tags"])) == (256, ["base", "new"])
    assert (shown["visibility"], shown["os_distro"]) == ("community", "debian")

    absent = ("image", {"name": "ansible", "state": "absent"})
    inactive, removed, repeated = play(("image", {"name": "ansible", "state": "inactive"}), absent, absent)
    assert (inactive["image"]["status"], removed["changed"], repeated["changed"]) == ("deactivated", True, False)
    alice.call("GET", f"/v2/images/{shown['id']}", 404)


def test_a_playbook_imports_from_a_file_and_from_a_url(cloud, alice, play):
    staged = {"name": "ansible staged", "filename": str(cloud.qcow2), "use_import": True}
    fetched = {"name": "ansible fetched", "uri": f"{cloud.web}/disk.qcow2", "import_method": "web-download"}
    results = play(("image", staged), ("image", fetched | {"use_import": True}))
    assert len(results) == 2
    for result in results:
        alice.wait_until_active(result["image"]["id"])
        assert alice.serves(result["image"]["id"], cloud.qcow2)
