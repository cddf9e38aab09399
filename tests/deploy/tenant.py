"""A client that remembers its images, and checks that whichever service runs now has the same ones."""

import os

import requests
import services
from hosts import until


class Tenant:
    def __init__(self, url=services.ENDPOINT, ca=True):
        self.url = url
        self.ca = ca
        self.token = services.log_in().get_token()
        self.images = {}
        self.staged = {}

    def call(self, method, path, headers=None, **body):
        headers = {"X-Auth-Token": self.token} | (headers or {})
        response = requests.request(
            method, f"{self.url}/v2/{path}", headers=headers, verify=self.ca, timeout=120, **body
        )
        response.raise_for_status()
        return response

    def create(self, **fields):
        fields = {"disk_format": "raw", "container_format": "bare"} | fields
        return self.call("POST", "images", json=fields).json()["id"]

    def upload(self, image, data):
        self.call("PUT", f"images/{image}/file", {"Content-Type": "application/octet-stream"}, data=data)

    def show(self, image):
        return self.call("GET", f"images/{image}").json()

    def download(self, image):
        return self.call("GET", f"images/{image}/file").content

    def namespaces(self):
        return {it["namespace"] for it in self.call("GET", "metadefs/namespaces?limit=100").json()["namespaces"]}

    def check(self):
        listed = self.call("GET", "images?tag=kept&limit=100").json()["images"]
        assert {record["id"] for record in listed} == set(self.images)
        for image, (record, data) in self.images.items():
            # HAProxy sends two requests in a row to different hosts.
            assert [self.show(image), self.show(image)] == [record, record]
            assert [self.download(image) == data, self.download(image) == data] == [True, True]

    def check_and_change(self):
        """Checks all images, deletes one of the previous step, and adds two."""
        self.check()
        if self.images:
            self.call("DELETE", f"images/{self.images.popitem()[0]}")
        for size in (1_500_000, 70_000):
            image = self.create(name=f"größe-{size}", tags=["kept"], os_distro="debian")
            data = bytes(512) + os.urandom(size)
            self.upload(image, data)
            self.images[image] = self.show(image), data
        self.check()

    def import_and_stage(self):
        """Imports the images that the previous step staged, and stages one on each of the two hosts.

        HAProxy alternates between the hosts. Because `show` comes between the two imports, one host gets both, and so
        one import is always for the other host's data.
        """
        for image in self.staged:
            assert self.show(image)["status"] == "uploading"
            self.call("POST", f"images/{image}/import", json={"method": {"name": "glance-direct"}})
        for image, data in self.staged.items():
            until("the staged image is active", lambda image=image: self.show(image)["status"] == "active")
            assert self.download(image) == data

        self.staged = {self.create(name="staged"): bytes(512) + os.urandom(70_000) for _ in range(2)}
        for image, data in self.staged.items():
            self.call("PUT", f"images/{image}/stage", {"Content-Type": "application/octet-stream"}, data=data)
