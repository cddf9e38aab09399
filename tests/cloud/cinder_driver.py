"""Cinder's image client and RBD driver in this process, so that a time includes no scheduling and no polling."""

import contextlib
import socket
import threading
import uuid
from pathlib import Path
from urllib.parse import urlsplit

from oslo_service import backend

# Cinder's modules look at the backend and at the registered objects when they are imported.
backend.init_backend(backend.BackendType.THREADING)
from cinder import objects  # noqa: E402

objects.register_all()
from api import Client  # noqa: E402
from cinder import context, privsep  # noqa: E402
from cinder.common.config import CONF  # noqa: E402
from cinder.image.glance import GlanceImageService  # noqa: E402
from cinder.volume.configuration import Configuration  # noqa: E402
from cinder.volume.drivers.rbd import RBD_OPTS, RBDDriver  # noqa: E402


class Relay:
    """Passes connections to `self.url` on to an image service, and counts the bytes of its responses."""

    def __init__(self, image_service: str) -> None:
        self.target = urlsplit(image_service)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}{self.target.path}"
        self.received = 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            client, _ = self.listener.accept()
            server = socket.create_connection((self.target.hostname, self.target.port or 80))
            for arguments in ((client, server, False), (server, client, True)):
                threading.Thread(target=self.forward, args=arguments, daemon=True).start()

    def forward(self, source: socket.socket, sink: socket.socket, is_response: bool) -> None:
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):
            while data := source.recv(2**20):
                if is_response:
                    self.received += len(data)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Cinder:
    """Has the settings of the cinder-volume on Ceph, and acts for the user `demo`."""

    def __init__(self, folder: Path) -> None:
        CONF([], project="cinder", default_config_files=["/etc/cinder/cinder.conf", "/etc/cinder/ceph.conf"])
        CONF.set_override("image_conversion_dir", str(folder))
        # This process is root already.
        privsep.sys_admin_pctxt.set_client_mode(False)

        session = Client().image.session
        self.caller = context.RequestContext(
            session.get_user_id(),
            session.get_project_id(),
            is_admin=False,
            auth_token=session.get_token(),
            user_auth_plugin=session.auth,
        )
        self.driver = RBDDriver(configuration=Configuration(RBD_OPTS, "ceph"))
        self.driver.do_setup(self.caller)

    def get_locations(self, image_service: str, image: str) -> object:
        CONF.set_override("glance_api_servers", [image_service])
        return GlanceImageService().get_location(self.caller, image)

    def create_volume(self, image_service: str, image: str, gib: int) -> str:
        """Makes the calls of Cinder's flow `create_volume`, and returns the volume's POOL/NAME."""
        fields = {"_name_id": None, "encryption_key_id": None, "volume_type": None, "multiattach": False}
        volume = objects.Volume(id=str(uuid.uuid4()), size=gib, use_quota=True, **fields)
        locations = self.get_locations(image_service, image)
        images = GlanceImageService()
        _, is_cloned = self.driver.clone_image(self.caller, volume, locations, images.show(self.caller, image), images)
        if not is_cloned:
            self.driver.create_volume(volume)
            self.driver.copy_image_to_volume(self.caller, volume, images, image)
        return f"volumes/{volume.name}"
