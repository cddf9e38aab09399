"""OpenTofu with terraform-provider-openstack, on the configuration in `images.tf`."""

import json
import shutil
from pathlib import Path

from cloud import run


def test_images_are_created_shared_changed_repaired_and_destroyed(cloud, alice, bob, tmp_path):
    def tofu(command, *options):
        return run(cloud.paths["conda"] / "bin/tofu", command, "-no-color", *options, cwd=tmp_path)

    def apply(**image):
        variables = {"accounts": cloud.accounts, "bob_project": bob.project, "image": image}
        variables |= {"file": str(cloud.qcow2), "url": f"{cloud.web}/disk.qcow2"}
        (tmp_path / "terraform.tfvars.json").write_text(json.dumps(variables))
        tofu("apply", "-auto-approve")
        # The exit code is 2 if the provider reads back anything else than it has written.
        tofu("plan", "-detailed-exitcode")
        return {name: output["value"] for name, output in json.loads(tofu("output", "-json")).items()}

    shutil.copy(Path(__file__).with_name("images.tf"), tmp_path)
    provider = {"openstack": {"source": "registry.terraform.io/hashicorp/openstack"}}
    (tmp_path / "providers.tf.json").write_text(json.dumps({"terraform": {"required_providers": provider}}))
    tofu("init", f"-plugin-dir={cloud.paths['conda']}/plugins")

    # The provider never updates a property whose name begins with os_.
    ids = apply(name="tofu", tags=["blue", "web"], properties={"team": "blue", "hw_disk_bus": "scsi"})
    assert [image["id"] for image in bob.find(name="tofu")] == [ids["uploaded"]]
    assert bob.serves(ids["uploaded"], cloud.qcow2)
    assert [alice.serves(image, cloud.qcow2) for image in ids["imported"]] == [True, True]
    assert ids["found"] == ids["imported"][1]

    changed = {"name": "tofu 2", "tags": ["web"], "properties": {"team": "red", "build": "43"}}
    assert apply(**changed) == ids
    shown = alice.show(ids["uploaded"])
    assert (shown["name"], shown["tags"], shown["team"], shown["build"]) == ("tofu 2", ["web"], "red", "43")
    assert "hw_disk_bus" not in shown

    alice.call("DELETE", f"/v2/images/{ids['imported'][0]}", 204)
    repaired = apply(**changed)
    assert alice.serves(repaired["imported"][0], cloud.qcow2)

    tofu("destroy", "-auto-approve")
    for image in (repaired["uploaded"], *repaired["imported"]):
        alice.call("GET", f"/v2/images/{image}", 404)
