"""The `openstack` command: every size, file and standard input, through the life of an image; imports,
stores, tasks and the cache.

Arguments: base URL of the node, a folder for files, URL of what is the file `source` there.
"""

import json
import os
import subprocess
import sys

import samples
from rig.web import mock


def respond_as_keystone(request):
    """As much of an identity service as `image add project` asks: a project of any name exists."""
    if "/projects/" in request.path:
        name = request.path.rsplit("/", 1)[1]
        return 200, {}, {"project": {"id": name, "name": name, "enabled": True, "domain_id": "default"}}
    link = [{"rel": "self", "href": f"{request.server.url}/v3/"}]
    return 200, {}, {"version": {"id": "v3.14", "status": "stable", "links": link}}


def main():
    base, folder, source = sys.argv[1:4]
    identity = mock(respond_as_keystone)
    clouds = {
        "clouds": {
            "node": {
                "auth_type": "none",
                "auth": {"endpoint": base},
                "image_endpoint_override": base,
                "identity_api_version": "3",
                "identity_endpoint_override": f"{identity.url}/v3",
            }
        }
    }
    config = os.path.join(folder, "clouds.yaml")
    with open(config, "w") as file:
        json.dump(clouds, file)  # JSON is YAML
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OS_")}
    environment.update(OS_CLIENT_CONFIG_FILE=config, OS_CLOUD="node")

    def run(*arguments, stdin=subprocess.DEVNULL, fails=False):
        command = [os.path.join(os.path.dirname(sys.executable), "openstack"), *arguments]
        done = subprocess.run(command, stdin=stdin, capture_output=True, text=True, env=environment)
        assert (done.returncode != 0) == fails, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout + (done.stderr if fails else "")

    def run_json(*arguments, **options):
        return json.loads(run(*arguments, "-f", "json", **options))

    def life(size, chunked):
        path = samples.make(folder, size)
        name = f"cli-{size}-{'chunked' if chunked else 'file'}"
        create = ["image", "create", name, "--disk-format", "ami", "--container-format", "bare",
                  "--property", "hw_disk_bus=scsi", "--tag", "blue"]
        if chunked:
            with open(path, "rb") as file:
                created = run_json(*create, stdin=file)
        else:
            created = run_json(*create, "--file", path)
        image_id = created["id"]
        shown = run_json("image", "show", image_id)
        samples.check_image(shown, path)
        assert shown["properties"]["hw_disk_bus"] == "scsi", shown
        listed = run_json("image", "list", "--name", name, "--tag", "blue")
        assert [row["ID"] for row in listed] == [image_id], listed
        saved = os.path.join(folder, "saved")
        run("image", "save", "--file", saved, image_id)
        samples.check_same(path, saved)
        os.remove(saved)
        return image_id

    def set_and_share(image_id):
        run("image", "set", image_id, "--name", "renamed", "--property", "os_distro=debian",
            "--tag", "green", "--min-ram", "512", "--protected")
        run("image", "unset", image_id, "--property", "hw_disk_bus", "--tag", "blue")
        shown = run_json("image", "show", image_id)
        assert shown["name"] == "renamed" and shown["min_ram"] == 512, shown
        assert shown["properties"]["os_distro"] == "debian", shown
        assert "hw_disk_bus" not in shown["properties"] and shown["tags"] == ["green"], shown
        run("image", "delete", image_id, fails=True)
        run("image", "set", image_id, "--unprotected")
        run("image", "add", "project", image_id, "someone")
        run("image", "set", image_id, "--accept", "--project", "someone")
        members = run_json("image", "member", "list", image_id)
        rows = [(row["Member ID"], row["Status"]) for row in members]
        assert rows == [("someone", "accepted")], members
        run("image", "set", image_id, "--reject", "--project", "someone")
        member = run_json("image", "member", "get", image_id, "someone")
        assert member["status"] == "rejected", member
        run("image", "remove", "project", image_id, "someone")
        assert run_json("image", "member", "list", image_id) == []
        run("image", "set", image_id, "--deactivate")
        assert run_json("image", "show", image_id)["status"] == "deactivated"
        run("image", "save", "--file", os.path.join(folder, "saved"), image_id)
        run("image", "set", image_id, "--activate")
        run("image", "set", image_id, "--community")
        assert run_json("image", "show", image_id)["visibility"] == "community"

    def becomes(image_id, holds):
        shown = samples.until(f"{image_id} is imported", lambda: (
            image := run_json("image", "show", image_id)) and holds(image) and image)
        return shown["properties"]["stores"]

    def imports():
        """Every method, to one store and to all."""
        path, fetched = samples.make(folder, samples.MIB + 1), os.path.join(folder, "source")
        info = run_json("image", "import", "info")
        assert info["import-methods"] == ["glance-direct", "web-download", "copy-image"], info
        stores = run_json("image", "stores", "list", "--detail")
        assert {store["ID"] for store in stores} == {"local", "second", "web"}, stores

        def active(image):
            return image["status"] == "active"

        formats = ["--disk-format", "raw", "--container-format", "bare"]

        def queued(name):
            with samples.terminal() as keyboard:
                return run_json("image", "create", name, *formats, stdin=keyboard)["id"]

        staged = queued("staged")
        run("image", "stage", "--file", path, staged)
        run("image", "import", staged)
        assert becomes(staged, active) == "local"
        samples.check_image(run_json("image", "show", staged), path)
        run("image", "import", staged, "--method", "copy-image", "--all-stores")
        assert becomes(staged, lambda image: "," in image["properties"]["stores"]) == "local,second"
        web = queued("web")
        run("image", "import", web, "--method", "web-download", "--uri", source, "--store", "second")
        assert becomes(web, active) == "second"
        samples.check_image(run_json("image", "show", web), fetched)
        direct = run_json("image", "create", "direct", "--import", "--file", path, *formats)["id"]
        becomes(direct, active)
        samples.check_image(run_json("image", "show", direct), path)
        tasks = run_json("image", "task", "list")
        task = run_json("image", "task", "show", tasks[0]["ID"])
        assert (task["type"], task["status"]) == ("api_image_import", "success"), task
        return [staged, web, direct]

    def cache(image_id, partly):
        def states():
            return {row["ID"]: row["State"] for row in run_json("cached", "image", "list")}
        run("cached", "image", "clear")
        assert states() == {}
        samples.read_some(base, partly)
        run("cached", "image", "queue", image_id)
        samples.until("it is cached", lambda: states() == {image_id: "cached"})
        run("cached", "image", "delete", image_id)
        assert states() == {}

    kept = []
    for size in samples.SIZES:
        kept.append(life(size, chunked=False))
        if size in (0, samples.MIB + 1, 300 * samples.MIB):
            kept.append(life(size, chunked=True))
        print(f"openstack: {size} bytes", flush=True)
    set_and_share(kept[1])
    kept += imports()
    cache(*kept[-2:])
    run("image", "delete", *kept)
    assert run_json("image", "list") == []
    run("image", "show", kept[0], fails=True)


main()
