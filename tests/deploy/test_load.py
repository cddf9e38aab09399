"""Kolla-Ansible replaces one controller at a time while clients read and write."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import requests
import services
from kolla_cloud import PRECONFIGURED, REGISTERED, SHARED_FILES, Kolla
from tenant import Tenant

# The pause in seconds before each request, which leaves CPU time for the playbook.
PAUSE = 0.4
MAX_ROUNDS = 1000


class Load:
    """Creates, uploads, tags, downloads and deletes images without retries, and records what was acknowledged."""

    def __init__(self):
        self.tenant = Tenant()
        self.stop = threading.Event()
        self.requests = 0
        self.failures = []
        self.kept = {}
        self.deleted = []

    def send(self, request, *arguments):
        self.stop.wait(PAUSE)
        self.requests += 1
        return request(*arguments)

    def use_image(self, is_kept):
        data = bytes(512) + os.urandom(100_000)
        image = self.send(self.tenant.create)
        self.kept[image] = {}
        self.send(self.tenant.upload, image, data)
        self.kept[image]["data"] = data
        self.send(self.tenant.call, "PUT", f"images/{image}/tags/used")
        self.kept[image]["tags"] = ["used"]
        assert self.send(self.tenant.download, image) == data

        if not is_kept:
            del self.kept[image]
            self.send(self.tenant.call, "DELETE", f"images/{image}")
            self.deleted.append(image)

    def run(self):
        for number in range(MAX_ROUNDS):
            if self.stop.is_set():
                return
            try:
                self.use_image(is_kept=number % 2)
            except requests.RequestException as error:
                self.failures.append(error)
        raise AssertionError("the load ended before the playbook")

    def check(self):
        assert self.kept and self.deleted
        listed = {record["id"]: record for record in self.tenant.call("GET", "images?limit=1000").json()["images"]}
        assert listed.keys() >= self.kept.keys()
        assert listed.keys().isdisjoint(self.deleted)
        for image, written in self.kept.items():
            assert "tags" not in written or listed[image]["tags"] == written["tags"]
            assert "data" not in written or self.tenant.download(image) == written["data"]


def reconfigure_under_load(kolla, program):
    before = kolla.start_times()
    load = Load()
    with ThreadPoolExecutor() as pool:
        client = pool.submit(load.run)
        try:
            for host in kolla.hosts:
                kolla.run(f"reconfigure --limit {host.name}")
                kolla.expect_serving(program, [host])
        finally:
            load.stop.set()
        client.result()

    assert set(kolla.start_times()).isdisjoint(before)
    print(f"to {program}: {len(load.failures)} of {load.requests} requests failed", *load.failures, sep="\n")
    return load


def test_the_switch_disturbs_no_more_than_a_restart_of_glance(cloud):
    services.register_glance()
    kolla = Kolla(REGISTERED | PRECONFIGURED | SHARED_FILES)
    kolla.run("deploy")
    kolla.expect_serving("uwsgi")

    kolla.override("[DEFAULT]\nimage_tag_quota = 100\n")
    restart = reconfigure_under_load(kolla, "uwsgi")
    kolla.select_glimpse()
    switch = reconfigure_under_load(kolla, "glimpse")

    restart.check()
    switch.check()
    # In both runs it is Glance that stops, and chance decides whether it then drops a request on each host.
    assert len(switch.failures) <= max(len(restart.failures), len(kolla.hosts))
