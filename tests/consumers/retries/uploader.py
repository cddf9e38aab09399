"""Uploads disks with Nova's or Cinder's image client: `uploader.py nova|cinder CONFIG`.

Each client needs its own process, because both use oslo.config's global state. Each connection from `uploads.py`
describes one upload. The client decides by itself what it sends and retries. This module only reports each try, and
pauses the client at the chosen position of its file and before a retry.
"""

import io
import logging
import sys
import threading
from multiprocessing.connection import Listener

import requests

current = threading.local()
send_request = requests.Session.send


class Nova:
    def __init__(self, config):
        import nova.conf
        from nova import objects

        objects.register_all()
        from nova import context, service_auth
        from nova.image import glance

        nova.conf.CONF([], project="nova", default_config_files=[config], default_config_dirs=[])
        self.context, self.log_out, self.images = context.RequestContext, service_auth.reset_globals, glance.API

    def upload(self, context, image, disk):
        """Makes the call with which the libvirt driver stores a snapshot."""
        fields = {"status": "active", "disk_format": "raw", "container_format": "bare"}
        self.images().update(context, image, fields | {"properties": {"image_state": "available"}}, disk)


class Cinder:
    def __init__(self, config):
        from cinder import objects

        objects.register_all()
        from cinder import context, service_auth
        from cinder.common.config import CONF
        from cinder.image import glance

        CONF([], project="cinder", default_config_files=[config], default_config_dirs=[])
        self.context, self.log_out = context.RequestContext, service_auth.reset_globals
        self.images = glance.get_default_image_service

    def upload(self, context, image, disk):
        """Makes the call with which `image_utils.upload_volume` stores a raw volume."""
        self.images().update(context, image, {}, disk)


class Disk(io.FileIO):
    """A file that pauses its reader once, at `position`. A position of -1 is before the request's headers."""

    def __init__(self, path, position, test):
        super().__init__(path)
        self.position, self.test = position, test
        self.tries, self.service_token = 0, None

    def pause_if_due(self, offset):
        if self.position is not None and offset >= self.position:
            self.position = None
            self.test.send(("paused", self.service_token))
            self.test.recv()

    def read(self, size=-1):
        self.pause_if_due(self.tell())
        return super().read(size)


def send_and_report(session, request, **options):
    """Replaces `requests.Session.send`."""
    if request.method != "PUT":
        return send_request(session, request, **options)

    disk = current.disk
    disk.service_token = request.headers["X-Service-Token"]
    disk.pause_if_due(-1)
    if disk.tries == 1:
        disk.test.recv()
    disk.tries += 1

    offset = disk.tell()
    try:
        response = send_request(session, request, **options)
    except requests.RequestException as error:
        disk.test.send(("tried", (offset, type(error).__name__)))
        raise
    disk.test.send(("tried", (offset, response.status_code)))
    return response


def create_context(client, job):
    # A context from the message queue has only the user's token and catalog, so the client cannot log in again.
    endpoints = [{"region": "RegionOne", "publicURL": job["endpoint"], "internalURL": job["endpoint"]}]
    catalog = [{"type": "image", "name": "glance", "endpoints": endpoints}]
    return client.context(**job["context"], is_admin=False, roles=["member"], service_catalog=catalog)


def upload(client, test, job):
    context = create_context(client, job)
    with test, Disk(job["disk"], job["position"], test) as current.disk:
        try:
            client.upload(context, job["image"], current.disk)
        except Exception as error:
            test.send(("ended", repr(error)))
        else:
            test.send(("ended", None))

        # Closing with an unread message would reset the connection.
        if current.disk.tries < 2:
            test.recv()


def main(name, config):
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(name)s %(message)s")
    client = {"nova": Nova, "cinder": Cinder}[name](config)
    requests.Session.send = send_and_report

    with Listener(f"\0{name}") as listener:
        print("ready", flush=True)
        while True:
            test = listener.accept()
            job = test.recv()
            if job == "log out":
                client.log_out()
                test.close()
            else:
                threading.Thread(target=upload, args=(client, test, job)).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
