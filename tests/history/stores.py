"""The four kinds of store: Glance's options for each, and direct access to its objects."""

import importlib
import uuid
from abc import ABC, abstractmethod
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import boto3
import swiftclient
from lab import PASSWORD, Lab


class Store(ABC):
    """An empty store. `options` are the lines of its section in Glance's configuration."""

    kind: str
    options: str

    @abstractmethod
    def contents(self) -> dict[str, int]:
        """Returns the size of each object."""

    @abstractmethod
    def put(self, name: str, data: bytes) -> str:
        """Stores an object behind the service's back, and returns a location that a client could register."""

    @abstractmethod
    def remove(self, name: str) -> None: ...


class FileStore(Store):
    kind = "file"

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self.options = f"filesystem_store_datadir = {folder}/\n"

    def contents(self) -> dict[str, int]:
        return {path.name: path.stat().st_size for path in self.folder.iterdir() if path.is_file()}

    def put(self, name: str, data: bytes) -> str:
        (self.folder / name).write_bytes(data)
        return f"file://{self.folder / name}"

    def remove(self, name: str) -> None:
        (self.folder / name).unlink()


@cache
def connect_to_ceph(conf: str) -> Any:
    importlib.invalidate_caches()
    cluster = importlib.import_module("rados").Rados(conffile=conf, rados_id="image")
    cluster.connect()
    return cluster


class RbdStore(Store):
    kind = "rbd"

    def __init__(self, lab: Lab) -> None:
        conf = lab.ceph["CEPH_CONF"]
        self.cluster = connect_to_ceph(conf)
        self.rbd = importlib.import_module("rbd")
        self.pool = self.cluster.open_ioctx("images")
        self.options = f"rbd_store_ceph_conf = {conf}\nrbd_store_user = image\nrbd_store_pool = images\n"
        # Emptying the pool is much faster than making a new one.
        for found in list(self.pool.list_objects()):
            found.remove()

    def contents(self) -> dict[str, int]:
        sizes = {}
        for name in self.rbd.RBD().list(self.pool):
            # A service that is killed while it creates an image can leave a name without an image.
            with suppress(self.rbd.ImageNotFound), self.rbd.Image(self.pool, name, read_only=True) as image:
                sizes[name] = image.size()
        return sizes

    def put(self, name: str, data: bytes) -> str:
        self.rbd.RBD().create(self.pool, name, len(data))
        with self.rbd.Image(self.pool, name) as image:
            image.write(data, 0)
            image.create_snap("snap")
            image.protect_snap("snap")
        return f"rbd://{self.cluster.get_fsid()}/images/{name}/snap"

    def remove(self, name: str) -> None:
        with self.rbd.Image(self.pool, name) as image:
            image.unprotect_snap("snap")
            image.remove_snap("snap")
        self.rbd.RBD().remove(self.pool, name)


class S3Store(Store):
    kind = "s3"

    def __init__(self, lab: Lab) -> None:
        url, access, secret = (lab.ceph[f"RGW_S3_{name}"] for name in ("ENDPOINT", "ACCESS_KEY", "SECRET_KEY"))
        self.host, self.keys = url.removeprefix("http://"), f"{access}:{secret}"
        self.bucket = f"glance-{uuid.uuid4().hex[:8]}"
        self.client = boto3.client(
            "s3", endpoint_url=url, aws_access_key_id=access, aws_secret_access_key=secret, region_name="us-east-1"
        )
        self.client.create_bucket(Bucket=self.bucket)
        self.options = (
            f"s3_store_host = {url}\ns3_store_access_key = {access}\ns3_store_secret_key = {secret}\n"
            f"s3_store_bucket = {self.bucket}\ns3_store_bucket_url_format = path\n"
        )

    def contents(self) -> dict[str, int]:
        listing = self.client.list_objects_v2(Bucket=self.bucket)
        return {entry["Key"]: entry["Size"] for entry in listing.get("Contents", [])}

    def put(self, name: str, data: bytes) -> str:
        self.client.put_object(Bucket=self.bucket, Key=name, Body=data)
        return f"s3://{self.keys}@{self.host}/{self.bucket}/{name}"

    def remove(self, name: str) -> None:
        self.client.delete_object(Bucket=self.bucket, Key=name)


class SwiftStore(Store):
    kind = "swift"

    def __init__(self, lab: Lab, references: Path | None) -> None:
        """Without a file of references, the credentials are in Glance's own options, and in each of its locations."""
        self.container = f"glance-{uuid.uuid4().hex[:8]}"
        self.keystone = lab.keystone.url.removeprefix("http://")
        self.client = swiftclient.Connection(preauthurl=lab.swift_url, preauthtoken=lab.keystone.tokens["services"])
        self.client.put_container(self.container)
        self.options = f"swift_store_container = {self.container}\n"
        login = {"auth_version": 3, "auth_address": lab.keystone.url, "user": "services:services", "key": PASSWORD}
        if references:
            login |= {"user_domain_id": "default", "project_domain_id": "default"}
            references.write_text("[ref1]\n" + "".join(f"{name} = {value}\n" for name, value in login.items()))
            self.options += f"swift_store_config_file = {references}\ndefault_swift_reference = ref1\n"
        else:
            self.options += "".join(f"swift_store_{name} = {value}\n" for name, value in login.items())

    def contents(self) -> dict[str, int]:
        return {entry["name"]: entry["bytes"] for entry in self.client.get_container(self.container)[1]}

    def url_with_credentials(self, name: str, password: str = PASSWORD) -> str:
        return f"swift+http://services%3Aservices:{password}@{self.keystone}/{self.container}/{name}"

    def put(self, name: str, data: bytes) -> str:
        self.client.put_object(self.container, name, data)
        return self.url_with_credentials(name)

    def remove(self, name: str) -> None:
        self.client.delete_object(self.container, name)


def create(kind: str, lab: Lab, path: Path, inline_login: bool = False) -> Store:
    """Returns an empty store, which may keep files at `path`."""
    match kind:
        case "rbd":
            return RbdStore(lab)
        case "s3":
            return S3Store(lab)
        case "swift":
            return SwiftStore(lab, None if inline_login else path)
        case _:
            return FileStore(path)
