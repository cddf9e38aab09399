"""openstacksdk as a command. It logs in as the variables OS_* say, and finds the Image API in the catalog.

    sdk.py upload ID FILE
    sdk.py download ID FILE
"""

import sys

import openstack


def upload(images, image_id, path):
    images.create_image("sdk", id=image_id, filename=path, disk_format="raw", container_format="bare",
                        allow_duplicates=True, wait=True)


def download(images, image_id, path):
    images.download_image(images.get_image(image_id), output=path, stream=True)


if __name__ == "__main__":
    task, *rest = sys.argv[1:]
    {"upload": upload, "download": download}[task](openstack.connect(load_yaml_config=False).image, *rest)
