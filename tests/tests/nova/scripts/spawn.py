"""Runs Nova's own code for instance disks and for the image cache, without the rest of nova-compute.

    spawn.py disk --instances DIR --endpoint URL [--token TOKEN] [--no-force-raw-images] IMAGE_ID
    spawn.py manage --instances DIR

Run it with the Python of a virtual environment that has Nova, and with qemu-img on the PATH. The last line of standard
output is a JSON object. Nova logs to standard error.

`disk` makes the root disk of a new instance as the libvirt driver does, and prints:

    disk             the path of the qcow2 overlay, DIR/<instance UUID>/disk
    base             the path of its backing file in DIR/_base
    backing_format   the format that the overlay records for the backing file
    downloaded       whether Nova downloaded the image

`manage` runs one pass of the image cache manager, and prints the names that it `kept` in DIR/_base and `removed` from
there. An instance exists as long as its directory does.
"""

# ruff: noqa: E402
import argparse
import json
import logging
import uuid
from pathlib import Path
from typing import Any
from unittest import mock

import nova.conf
import nova.privsep
from keystoneauth1 import noauth, token_endpoint
from nova import context, objects

objects.register_all()

from nova.virt import images
from nova.virt.libvirt import imagebackend, imagecache
from nova.virt.libvirt import utils as libvirt_utils

CONF = nova.conf.CONF

# The file in an instance's directory that stands in for the instance's row in Nova's database.
IMAGE_REF = "image_ref"


def configure(instances: Path) -> None:
    logging.basicConfig(level=logging.WARNING)
    CONF([], project="nova", default_config_files=[], default_config_dirs=[])
    CONF.set_override("instances_path", str(instances))
    # Privileged calls run in this process instead of a helper that is started with sudo.
    nova.privsep.sys_admin_pctxt.set_client_mode(False)


def make_disk(arguments: argparse.Namespace) -> dict[str, Any]:
    CONF.set_override("force_raw_images", arguments.force_raw_images)
    CONF.set_override("endpoint_override", arguments.endpoint, "glance")
    login = token_endpoint.Token(arguments.endpoint, arguments.token) if arguments.token else noauth.NoAuth()
    request = context.RequestContext("user", "project", is_admin=False, user_auth_plugin=login)
    instance = objects.Instance(uuid=str(uuid.uuid4()))
    directory = Path(libvirt_utils.get_instance_path(instance))
    directory.mkdir(parents=True)
    (directory / IMAGE_REF).write_text(arguments.image)
    fetch = mock.Mock(wraps=libvirt_utils.fetch_image)

    disk = imagebackend.Qcow2(instance, "disk")
    # Without a size, as for a flavor with root_gb = 0, the disk is as large as the image.
    disk.cache(
        fetch_func=fetch,
        context=request,
        filename=imagecache.get_cache_fname(arguments.image),
        image_id=arguments.image,
        size=None,
        trusted_certs=None,
    )

    overlay = images.qemu_img_info(disk.path, format="qcow2")
    return {
        "disk": disk.path,
        "base": overlay.backing_file,
        "backing_format": overlay.backing_file_format,
        "downloaded": fetch.called,
    }


def manage_cache(instances: Path) -> dict[str, Any]:
    running = [
        objects.Instance(
            id=number,
            uuid=path.parent.name,
            image_ref=path.read_text(),
            kernel_id=None,
            ramdisk_id=None,
            host=CONF.host,
            task_state=None,
            vm_state="active",
        )
        for number, path in enumerate(instances.glob(f"*/{IMAGE_REF}"))
    ]
    manager = imagecache.ImageCacheManager()
    base = instances / CONF.image_cache.subdirectory_name
    before = {path.name for path in base.iterdir()}
    # There is no database, and the instances have no swap or ephemeral disks.
    with mock.patch.object(objects.BlockDeviceMappingList, "bdms_by_instance_uuid", return_value={}):
        manager.update(context.get_admin_context(), running)
    after = {path.name for path in base.iterdir()}
    return {"kept": sorted(before & after), "removed": sorted(before - after)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    disk, manage = commands.add_parser("disk"), commands.add_parser("manage")
    for command in (disk, manage):
        command.add_argument("--instances", type=Path, required=True)
    disk.add_argument("--endpoint", required=True)
    disk.add_argument("--token")
    disk.add_argument("--force-raw-images", action=argparse.BooleanOptionalAction, default=True)
    disk.add_argument("image")
    arguments = parser.parse_args()
    instances = arguments.instances.resolve()
    configure(instances)
    print(json.dumps(make_disk(arguments) if arguments.command == "disk" else manage_cache(instances)))


if __name__ == "__main__":
    main()
