"""The stores' own clients: `clients.py KIND PLACE VERB ARGUMENT...` prints what came of it as JSON.

PLACE is a pool, a bucket, a container or an origin. Times are taken in here, so that Python's start is in none of them.
Libraries are imported where they are used: only those of the store that is asked for need be there.
"""

import hashlib
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from os import environ as env
from pathlib import Path

MIB = 1 << 20
PART = 32 * MIB
AT_ONCE = 8
# The name of what the clients upload.
OWN = "own"


def run(*words):
    return subprocess.run([str(word) for word in words], check=True, stdout=subprocess.PIPE, text=True).stdout


def together(call, items, threads=AT_ONCE):
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(call, items))


def timed(call, *arguments):
    """What the call gave, and what it cost."""
    cpu, begin = sum(os.times()[:4]), time.perf_counter()
    result = call(*arguments)
    return result, {"seconds": time.perf_counter() - begin, "cpu": sum(os.times()[:4]) - cpu}


def parts_of(data):
    """Files in memory: curl sends only whole ones."""
    for start in range(0, len(data), PART):
        path = Path(f"/proc/{os.getpid()}/fd/{os.memfd_create('part')}")
        path.write_bytes(data[start:start + PART])
        yield path


class Store:
    """What is done alike with all. Each has `uploaders` and `downloaders`, which are calls by the name of a client."""

    def __init__(self, place):
        self.place = place

    def make(self):
        pass

    def clear(self):
        pass

    def collect(self):
        """Has the server give back the room of what was removed."""

    def gone(self, name):
        """Waits for a service to remove an object, so that this runs beside no measurement."""
        end = time.monotonic() + 120
        while self.has(name):
            assert time.monotonic() < end, f"{name} is not removed"
            time.sleep(0.1)
        self.collect()

    def upload(self, file):
        data, costs = Path(file).read_bytes(), {}
        for client, send in self.uploaders(file, data).items():
            calls = [send, lambda: hashlib.md5(data), lambda: hashlib.sha512(data)]
            _, costs[client] = timed(together, lambda call: call(), calls)
            assert self.size(OWN) == len(data), f"{client} wrote {self.size(OWN)} bytes"
            self.remove(OWN)
            self.collect()
        return costs

    def download(self, name, size):
        costs = {}
        for client, fetch in self.downloaders(name, int(size)).items():
            got, costs[client] = timed(fetch)
            assert got == int(size), f"{client} read {got} bytes"
        return costs

    def hashed_download(self, name: str) -> float:
        """Pipes an object into `b3sum`, and returns the seconds taken."""
        pipeline = ["bash", "-o", "pipefail", "-c", '"$@" | b3sum', "bash", *self.export_command(name)]
        return timed(run, *pipeline)[1]["seconds"]


class Http(Store):
    headers = ()

    def export_command(self, name: str) -> list[str]:
        return ["curl", "-fsS", "--noproxy", "*", *(f"-H{header}" for header in self.headers), self.url(name)]

    def url(self, name):
        return f"{self.place}/{name}"

    def address(self, name):
        return self.url(name), "".join(f"{header}\r\n" for header in self.headers)

    def curl(self, requests):
        """Bytes that came."""
        each = ["-fsS", "-o", os.devnull, "-w", "%{size_download} ", *(f"-H{header}" for header in self.headers)]
        words = [word for request in requests for word in ["--next", *each, *request]]
        return sum(map(int, run("curl", "-Z", "--parallel-immediate", "--parallel-max", AT_ONCE, *words[1:]).split()))

    def downloaders(self, name, size):
        url = self.url(name)
        ranges = [["-r", f"{start}-{start + PART - 1}", url] for start in range(0, size, PART)]
        return {"curl": lambda: self.curl([[url]]), "parallel curl": lambda: self.curl(ranges)}


class Swift(Http):
    def __init__(self, place):
        from swiftclient import client, service
        super().__init__(place)
        self.account, token = env["OS_STORAGE_URL"], env["OS_AUTH_TOKEN"]
        self.headers = [f"X-Auth-Token: {token}"]
        self.swift = client.Connection(preauthurl=self.account, preauthtoken=token)
        self.service = service.SwiftService({"segment_threads": AT_ONCE, "checksum": False})

    def make(self):
        self.swift.put_container(self.place)

    def url(self, name):
        return f"{self.account}/{self.place}/{name}"

    def has(self, name):
        return self.swift.get_container(self.place, prefix=name)[1]

    def size(self, name):
        return int(self.swift.head_object(self.place, name)["content-length"])

    def remove(self, name):
        for entry in self.has(name):
            self.swift.delete_object(self.place, entry["name"])

    def uploaders(self, file, data):
        from swiftclient.service import SwiftUploadObject
        parts = [["-T", part, self.url(f"{OWN}-{n:05}")] for n, part in enumerate(parts_of(data))]

        def by_library():
            options = {"segment_size": PART, "use_slo": True, "segment_container": self.place}
            for step in self.service.upload(self.place, [SwiftUploadObject(file, OWN)], options):
                assert step["success"], step

        def by_curl():
            self.curl(parts)
            self.swift.put_object(self.place, OWN, b"", headers={"X-Object-Manifest": f"{self.place}/{OWN}-"})

        return {"swiftclient": by_library, "parallel curl": by_curl}

    def downloaders(self, name, size):
        def by_library():
            return sum(map(len, self.swift.get_object(self.place, name, resp_chunk_size=MIB)[1]))

        return {"swiftclient": by_library, **super().downloaders(name, size)}


class S3(Http):
    def __init__(self, place):
        import boto3.s3.transfer
        import botocore.config
        super().__init__(place)
        # No hashes of its own: two run beside it.
        config = botocore.config.Config(
            signature_version="s3v4", s3={"addressing_style": "path", "payload_signing_enabled": False},
            request_checksum_calculation="when_required", response_checksum_validation="when_required")
        self.s3 = boto3.client(
            "s3", "us-east-1", endpoint_url=env["RGW_S3_ENDPOINT"], config=config,
            aws_access_key_id=env["RGW_S3_ACCESS_KEY"], aws_secret_access_key=env["RGW_S3_SECRET_KEY"])
        self.tuned = boto3.s3.transfer.TransferConfig(multipart_chunksize=PART, max_concurrency=AT_ONCE, io_chunksize=MIB)

    def make(self):
        self.s3.create_bucket(Bucket=self.place)

    def clear(self):
        if any(bucket["Name"] == self.place for bucket in self.s3.list_buckets()["Buckets"]):
            run("radosgw-admin", "-c", env["CEPH_ADMIN_CONF"], "bucket", "rm", "--purge-objects", "--bucket", self.place)
            self.collect()

    def collect(self):
        # By itself the gateway keeps it for hours.
        run("radosgw-admin", "-c", env["CEPH_ADMIN_CONF"], "gc", "process", "--include-all")

    def url(self, name):
        return self.s3.generate_presigned_url("get_object", {"Bucket": self.place, "Key": name})

    def has(self, name):
        return "Contents" in self.s3.list_objects_v2(Bucket=self.place, Prefix=name)

    def size(self, name):
        return self.s3.head_object(Bucket=self.place, Key=name)["ContentLength"]

    def remove(self, name):
        self.s3.delete_object(Bucket=self.place, Key=name)

    def uploaders(self, file, data):
        parts = list(enumerate(parts_of(data), 1))

        def by_curl():
            upload = {"Bucket": self.place, "Key": OWN}
            upload["UploadId"] = self.s3.create_multipart_upload(**upload)["UploadId"]
            sign = self.s3.generate_presigned_url
            self.curl(["-T", part, sign("upload_part", {**upload, "PartNumber": n})] for n, part in parts)
            sent = [{key: part[key] for key in ("ETag", "PartNumber")} for part in self.s3.list_parts(**upload)["Parts"]]
            self.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": sent})

        return {"boto3": lambda: self.s3.upload_file(file, self.place, OWN, Config=self.tuned), "parallel curl": by_curl}

    def downloaders(self, name, size):
        def by_library():
            got = []
            with open(os.devnull, "wb") as nowhere:
                self.s3.download_fileobj(self.place, name, nowhere, Config=self.tuned, Callback=got.append)
            return sum(got)

        return {"boto3": by_library, **super().downloaders(name, size)}


class Rbd(Store):
    def command(self, *words):
        login = ["-c", env["RBD_STORE_CEPH_CONF"], "--id", env["RBD_STORE_USER"]]
        return ["rbd", *login, "--rbd-cache=false", f"--rbd-concurrent-management-ops={AT_ONCE}", *words]

    def export_command(self, name: str) -> list[str]:
        return self.command("export", f"{self.place}/{name}@snap", "-")

    def ask(self, *words):
        return json.loads(run(*self.command(*words, "--pool", self.place, "--format=json")))

    def pool(self, *words):
        run("ceph", "-c", env["CEPH_ADMIN_CONF"], "osd", "pool", *words)

    def make(self):
        self.pool("create", self.place)
        self.pool("application", "enable", self.place, "rbd")

    def clear(self):
        self.pool("rm", self.place, self.place, "--yes-i-really-really-mean-it")

    def has(self, name):
        return name in self.ask("ls") or self.ask("trash", "ls", "--all")

    def size(self, name):
        return self.ask("info", name)["size"]

    def written(self, name):
        return sum(extent["length"] for extent in self.ask("diff", name))

    def remove(self, name):
        run(*self.command("rm", f"{self.place}/{name}"))

    def uploaders(self, file, _):
        words = self.command("import", "--object-size=8M", "--image-feature=layering", file, f"{self.place}/{OWN}")
        return {"rbd import": lambda: run(*words)}

    def open(self, name):
        import rados
        import rbd
        self.cluster = rados.Rados(env["RBD_STORE_USER"], conffile=env["RBD_STORE_CEPH_CONF"], conf={"rbd_cache": "false"})
        self.cluster.connect()
        return rbd.Image(self.cluster.open_ioctx(self.place), name, "snap", read_only=True)

    def downloaders(self, name, size):
        image, piece = self.open(name), 4 * MIB

        def by_command():
            # To count what it writes would slow it down; it fails unless it wrote all.
            subprocess.run(self.export_command(name), check=True, stdout=subprocess.DEVNULL)
            return image.size()

        def by_library():
            return sum(together(lambda start: len(image.read(start, piece)), range(0, size, piece)))

        return {"rbd export": by_command, "parallel librbd": by_library}

    def ranges(self, name, threads, starts, length, consume=len):
        def read(start):
            data, cost = timed(image.read, start, int(length))
            assert len(data) == int(length)
            consume(data)
            return cost["seconds"] * 1e3

        with self.open(name) as image:
            return timed(together, read, json.loads(starts), int(threads))

    def hashed_ranges(self, *arguments):
        from blake3 import blake3
        return self.ranges(*arguments, consume=lambda data: blake3(data).digest())


if __name__ == "__main__":
    kind, place, verb, *arguments = sys.argv[1:]
    store = {"swift": Swift, "rbd": Rbd, "s3": S3, "http": Http}[kind](place)
    print(json.dumps(getattr(store, verb)(*arguments)))
