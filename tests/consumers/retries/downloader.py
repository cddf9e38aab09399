"""Fetches disks with Nova's or Cinder's own code: `downloader.py nova|cinder ADDRESS CONFIG`.

Each connection from `downloads.py` describes one download, which gets a process of its own. This module only pauses the
client at the chosen position of the response, and reports what it has seen.
"""

import logging
import os
import signal
import sys
from multiprocessing.connection import Listener

import requests
from uploader import Cinder, Nova, create_context

send_request = requests.Session.send


class NovaDownloader(Nova):
    def __init__(self, config):
        super().__init__(config)
        from nova.virt import images

        self.fetch_to_raw = images.fetch_to_raw

    def download(self, context, image, path):
        """Makes the call with which the libvirt driver fills its image cache."""
        self.fetch_to_raw(context, image, path)


class CinderDownloader(Cinder):
    def __init__(self, config):
        super().__init__(config)
        from cinder import privsep
        from cinder.image import image_utils

        privsep.sys_admin_pctxt.set_client_mode(False)
        self.fetch_to_raw = image_utils.fetch_to_raw

    def download(self, context, image, path):
        """Asks for a clone as the volume manager does, and then makes the call with which a driver fills a volume."""
        images = self.images()
        images.get_location(context, image)
        images.show(context, image)
        self.fetch_to_raw(context, images, image, path, "1M", run_as_root=False)


class Observer:
    """Pauses the client once, at `position`. A position of -1 is before the request for the data."""

    def __init__(self, test, position):
        self.test, self.position = test, position
        self.formats, self.received, self.saw_end = set(), 0, False

    def pause_if_due(self, offset):
        if self.position is not None and offset >= self.position:
            self.position = None
            self.test.send("paused")
            self.test.recv()

    def count(self, pieces):
        for piece in pieces:
            self.received += len(piece)
            self.pause_if_due(self.received)
            yield piece
        self.saw_end = True

    def send(self, session, request, **options):
        """Replaces `requests.Session.send`."""
        is_download = request.path_url.endswith("/file")
        if is_download:
            self.pause_if_due(-1)

        response = send_request(session, request, **options)
        if is_download and response.ok:
            iterate = response.iter_content
            response.iter_content = lambda chunk_size: self.count(iterate(chunk_size))
        elif response.ok and "/v2/images/" in request.path_url and "disk_format" in response.json():
            self.formats.add(response.json()["disk_format"])
        return response


def download(client, test):
    job = test.recv()
    observer = Observer(test, job["position"])
    requests.Session.send = lambda session, request, **options: observer.send(session, request, **options)

    error = None
    try:
        client.download(create_context(client, job), job["image"], job["path"])
    except Exception as cause:
        error = repr(cause)
    test.send({"error": error, "formats": observer.formats, "received": observer.received, "saw_end": observer.saw_end})


def main(name, address, config):
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(name)s %(message)s")
    client = {"nova": NovaDownloader, "cinder": CinderDownloader}[name](config)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    with Listener(f"\0{address}", backlog=64) as listener:
        print("ready", flush=True)
        while True:
            with listener.accept() as test:
                if os.fork() == 0:
                    # The client must get the exit codes of the programs that it runs.
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    try:
                        download(client, test)
                    finally:
                        os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
