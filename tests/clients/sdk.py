"""openstacksdk: every size, whole and in chunks, through the life of an image; imports, stores, tasks,
locations and the cache.

Arguments: base URL of the node, a folder for files, URL of what is the file `source` there. If the node has
an RBD store, a qcow2 file may follow: its image then gets a raw copy.
"""

import json
import os
import sys
import urllib.request

import openstack
from openstack import exceptions

import samples


def main():
    base, folder, source = sys.argv[1:4]
    cloud = openstack.connect(
        load_yaml_config=False,
        load_envvars=False,
        auth_type="none",
        auth={"endpoint": base},
        image_endpoint_override=base,
    )
    images = cloud.image

    def check(image, path):
        samples.check_image(
            {
                "status": image.status,
                "size": image.size,
                "checksum": image.checksum,
                "os_hash_value": image.hash_value,
            },
            path,
        )

    def life(size, chunked):
        path = samples.make(folder, size)
        name = f"sdk-{size}-{chunked}"
        formats = {"disk_format": "ami", "container_format": "bare"}
        if chunked:
            image = images.create_image(name, **formats)

            def pieces():
                with open(path, "rb") as file:
                    while piece := file.read(200_000):
                        yield piece

            image.data = pieces()
            image.upload(images)
        else:
            image = images.create_image(
                name, filename=path, wait=True, allow_duplicates=True, hw_disk_bus="scsi", **formats
            )
        image = images.get_image(image.id)
        check(image, path)
        assert images.find_image(name).id == image.id
        assert [row.id for row in images.images(name=name)] == [image.id]
        saved = os.path.join(folder, "saved")
        images.download_image(image, output=saved, stream=True)
        samples.check_same(path, saved)
        os.remove(saved)
        return image

    def with_raw_copy(path):
        """A raw copy changes nothing that the SDK sees of its image."""
        image = images.create_image("copied", filename=path, wait=True, disk_format="qcow2", container_format="bare")
        before = images.get_image(image.id).to_dict()
        with urllib.request.urlopen(f"{base}/raw/v2/images/{image.id}") as response:
            (location,) = json.load(response)["locations"]
        assert "/glimpse_raw." in location["url"], location

        image = images.get_image(image.id)
        assert image.to_dict() == before, (image, before)
        check(image, path)
        saved = os.path.join(folder, "saved")
        images.download_image(image, output=saved, stream=True)
        samples.check_same(path, saved)
        os.remove(saved)
        return image

    def set_and_share(image):
        image = images.update_image(image, name="renamed", min_ram=512, os_distro="debian")
        image = images.get_image(image.id)
        assert (image.name, image.min_ram, image.os_distro) == ("renamed", 512, "debian"), image
        images.add_tag(image, "green")
        assert images.get_image(image.id).tags == ["green"]
        images.remove_tag(image, "green")
        images.add_member(image, member_id="someone")
        images.update_member("someone", image, status="accepted")
        members = [(row.member_id, row.status) for row in images.members(image)]
        assert members == [("someone", "accepted")], members
        images.remove_member("someone", image)
        images.deactivate_image(image)
        assert images.get_image(image.id).status == "deactivated"
        images.reactivate_image(image)

    def active(image):
        return images.wait_for_status(image, "active", failures=["killed"], interval=0.1, wait=60)

    def imports():
        """Every method, to one store and to all."""
        path, fetched = samples.make(folder, samples.MIB + 1), os.path.join(folder, "source")
        methods = images.get_import_info().import_methods["value"]
        assert methods == ["glance-direct", "web-download", "copy-image"], methods
        stores = {store.id: store for store in images.stores()}
        assert set(stores) == {"local", "second", "web"} and stores["local"].is_default, stores
        assert all(store.properties is not None for store in images.stores(details=True))
        formats = {"disk_format": "raw", "container_format": "bare"}

        def ends(image, count):
            """Waits for the last of so many tasks of an image."""
            def ended():
                tasks = list(images.image_tasks(image))
                assert "failure" not in [task.status for task in tasks], tasks
                return [task.status for task in tasks] == ["success"] * count
            samples.until(f"{count} tasks succeed", ended)
            return images.get_image(image.id)

        staged = images.create_image("staged", **formats)
        assert images.stage_image(staged, filename=path).status == "uploading"
        images.import_image(staged, stores=[stores["second"]])
        staged = ends(staged, 1)
        check(staged, path)
        assert staged.properties["stores"] == "second", staged
        images.import_image(staged, method="copy-image", all_stores=True)
        staged = ends(staged, 2)
        assert sorted(staged.properties["stores"].split(",")) == ["local", "second"], staged
        stores["second"].delete_image(images, staged)
        assert images.get_image(staged.id).properties["stores"] == "local"

        web = images.create_image("web", **formats)
        images.import_image(web, method="web-download", uri=source, all_stores=True)
        check(active(web), fetched)
        direct = images.create_image("direct", filename=path, use_import=True, **formats)
        check(active(direct), path)
        return [staged, web, direct]

    def tasks():
        request = {"import_from": source, "import_from_format": "raw", "image_properties": {
            "name": "by-task", "disk_format": "raw", "container_format": "bare"}}
        task = images.wait_for_task(images.create_task(type="import", input=request), interval=0.1)
        assert task.id in [row.id for row in images.tasks(type="import", status="success")]
        image = images.find_image("by-task")
        check(image, os.path.join(folder, "source"))
        return image

    def locations():
        """Data that stays where it is, and whose hash must be right."""
        fetched = os.path.join(folder, "source")
        image = images.create_image("located", disk_format="raw", container_format="bare")
        known = {"os_hash_algo": "sha512", "os_hash_value": samples.digest(fetched, "sha512")}
        images.add_image_location(image, source, validation_data=known)
        image = active(image)
        assert image.hash_value == known["os_hash_value"], image
        assert [row.url for row in images.image_locations(image)] == [source]
        saved = os.path.join(folder, "saved")
        images.download_image(image, output=saved, stream=True)
        samples.check_same(fetched, saved)
        os.remove(saved)
        return image

    def cache(image, partly):
        def cached():
            return [row["image_id"] for row in images.get_image_cache().cached_images]
        images.clear_cache()
        assert cached() == [] and images.get_image_cache().queued_images == []
        samples.read_some(base, partly.id)
        images.queue_image(image.id)
        samples.until("it is cached", lambda: cached() == [image.id])
        assert len(images.cached_image_nodes(image)) == 1
        images.clean_cache()
        assert images.prune_cache() == {"total_files_pruned": 0, "total_bytes_pruned": 0}
        images.cache_delete_image(image.id)
        assert cached() == []

    def pages():
        made = [images.create_image(f"page-{number}").id for number in range(60)]
        assert {row.id for row in images.images(limit=7)} >= set(made)
        for image_id in made:
            images.delete_image(image_id)

    def metadata_definitions():
        made = images.create_metadef_namespace(
            namespace="sdk", display_name="SDK", visibility="public", is_protected=True
        )
        assert (made.namespace, made.visibility, made.is_protected) == ("sdk", "public", True), made
        images.update_metadef_namespace("sdk", display_name="S", is_protected=False)
        assert images.get_metadef_namespace("sdk").display_name == "S"
        assert [row.namespace for row in images.metadef_namespaces(limit=1)] == ["sdk"]
        images.create_metadef_object("sdk", name="o", description="d")
        images.update_metadef_object("o", namespace="sdk", name="p")
        assert [row.name for row in images.metadef_objects("sdk")] == ["p"]
        words = {"type": "string", "title": "T", "enum": ["a", "b"]}
        images.create_metadef_property("sdk", name="q", **words)
        assert images.get_metadef_property("q", "sdk").enum == ["a", "b"]
        assert [row.name for row in images.metadef_properties("sdk")] == ["q"]
        images.create_metadef_resource_type_association("sdk", name="OS::Test", prefix="x_")
        types = images.metadef_resource_type_associations("sdk")
        assert [(row.name, row.prefix) for row in types] == [("OS::Test", "x_")]
        assert "OS::Test" in [row.name for row in images.metadef_resource_types()]
        images.delete_metadef_resource_type_association("OS::Test", "sdk")
        images.delete_all_metadef_objects("sdk")
        images.delete_all_metadef_properties("sdk")
        images.delete_metadef_namespace("sdk")
        assert list(images.metadef_namespaces()) == []

    kept = [with_raw_copy(path) for path in sys.argv[4:]]
    for size in samples.SIZES:
        kept.append(life(size, chunked=False))
        kept.append(life(size, chunked=True))
        print(f"openstacksdk: {size} bytes", flush=True)
    set_and_share(kept[0])
    kept += imports()
    cache(*kept[-2:])
    kept += [tasks(), locations()]
    for image in kept:
        images.delete_image(image)
    pages()
    metadata_definitions()
    assert list(images.images()) == []
    try:
        images.get_image(kept[0].id)
    except exceptions.NotFoundException:
        return
    raise AssertionError("a deleted image is still there")


main()
