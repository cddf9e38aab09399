"""What users and administrators do through the cloud's APIs, and what a guest's console shows."""

import contextlib
import os
import re
import subprocess
import tempfile
import tty
from pathlib import Path

from keystoneauth1.adapter import Adapter
from keystoneauth1.identity.v3 import Password
from keystoneauth1.session import Session
from machines import CONTROL, EVENTLET, HERE, STATE, THREADING, until

AUTH_URL = "http://control:5000/v3"
# The image services that the catalog can name. NODE stays reachable while a host's link is cut.
NODE = "http://control:9292"
EDGE = "http://edge:9292"
GLANCE = "http://upstream:9293"
DEBIAN = STATE / "tools/debian.qcow2"


def large_debian(file_system: str) -> Path:
    """Returns Debian on a disk of 500 GiB with 6 GiB of files, as compressed qcow2. The first call takes minutes."""
    subprocess.run([HERE / "image.sh", STATE / "tools", file_system], check=True)
    return STATE / f"tools/debian-{file_system}.qcow2"


@contextlib.contextmanager
def guest_files():
    """Yields a directory with a new test guest, whose data no edge has cached."""
    with tempfile.TemporaryDirectory(dir=STATE) as folder:
        subprocess.run([HERE / "image.sh", STATE / "tools", "small", folder], check=True)
        yield Path(folder)


class Client:
    """A user with a new token, and so with the current catalog."""

    def __init__(self, user: str = "demo", image_service: str = NODE) -> None:
        domains = {"user_domain_id": "default", "project_domain_id": "default"}
        login = Password(AUTH_URL, username=user, password="secret", project_name=user, **domains)
        # Without keep-alive, because a server may close an idle connection just as a request is sent.
        session = Session(login, timeout=180, additional_headers={"Connection": "close"})
        self.identity = Adapter(session, endpoint_override=AUTH_URL)
        self.compute = Adapter(session, service_type="compute", default_microversion="2.94")
        self.volume = Adapter(session, service_type="block-storage")
        self.image = Adapter(session, endpoint_override=f"{image_service}/v2")

    def set_catalog(self, image_service):
        (service,) = self.identity.get("/services?type=image").json()["services"]
        (endpoint,) = self.identity.get(f"/endpoints?service_id={service['id']}").json()["endpoints"]
        if endpoint["url"] != image_service:
            self.identity.patch(f"/endpoints/{endpoint['id']}", json={"endpoint": {"url": image_service}})

    def update_service(self, host, **fields):
        (service,) = self.compute.get(f"/os-services?host={host.name}").json()["services"]
        if not fields.items() <= service.items():
            self.compute.put(f"/os-services/{service['id']}", json=fields)

    def schedule_on(self, chosen):
        for host in (THREADING, EVENTLET):
            self.update_service(host, status="enabled" if host is chosen else "disabled")
        url = f"/os-services?host={chosen.name}"
        until(f"{chosen.name} is up", lambda: self.compute.get(url).json()["services"][0]["state"] == "up")

    def upload(self, path: Path, disk_format: str, **fields: object) -> str:
        record = {"name": path.name, "disk_format": disk_format, "container_format": "bare", "visibility": "public"}
        image = self.image.post("/images", json=record | fields).json()["id"]
        with path.open("rb") as data:
            self.image.put(f"/images/{image}/file", data=data, headers={"Content-Type": "application/octet-stream"})
        return image

    def upload_guest(self, disk_format, **fields):
        """Uploads a new test guest, as raw or as compressed qcow2."""
        with guest_files() as folder:
            if disk_format == "qcow2":
                CONTROL.run(f"qemu-img convert -c -f raw -O qcow2 {folder}/disk.raw {folder}/disk.qcow2")
            return self.upload(folder / f"disk.{disk_format}", disk_format, **fields)

    def create_server(self, image, flavor="tiny", **fields):
        server = {"name": "guest", "imageRef": image, "flavorRef": flavor, "networks": "none"} | fields
        return Server(self, self.compute.post("/servers", json={"server": server}).json()["server"]["id"])

    def delete_servers(self):
        def servers():
            return self.compute.get("/servers?all_tenants=1").json()["servers"]

        for server in servers():
            self.compute.delete(f"/servers/{server['id']}", raise_exc=False)
        until("all servers are deleted", lambda: not servers(), interval=0.5)

    def delete_images(self):
        for image in self.image.get("/images?limit=1000").json()["images"]:
            self.image.delete(f"/images/{image['id']}")


class Server:
    def __init__(self, client, server_id):
        self.client = client
        self.id = server_id

    def act(self, action, **arguments):
        return self.client.compute.post(f"/servers/{self.id}/action", json={action: arguments or None})

    def wait_for(self, *statuses, seconds=180):
        """Waits until the server has one of the statuses and no task, and returns its record."""

        def check():
            record = self.client.compute.get(f"/servers/{self.id}").json()["server"]
            assert record["status"] != "ERROR" or "ERROR" in statuses, record.get("fault")
            return record["status"] in statuses and not record["OS-EXT-STS:task_state"] and record

        return until(f"{self.id} is {' or '.join(statuses)}", check, seconds=seconds, interval=1)

    def console(self, host):
        with contextlib.suppress(FileNotFoundError):
            return (host.instances / self.id / "console.log").read_text(errors="replace")
        return ""

    def wait_for_boot(self, host, number=1, status="ACTIVE"):
        """Waits until the guest runs on the host, and checks its data and how often its disk has been booted."""
        self.wait_for(status)
        report = until(f"{self.id} has booted", lambda: re.search(r"guest is ready: (.*)\n", self.console(host)))
        assert report[1] == f"boot {number}, payload: OK", self.console(host)

    @contextlib.contextmanager
    def running(self, host, command):
        """Starts a command in the guest and yields its terminal. Then waits for the command, which must succeed."""
        start = len(self.console(host))
        path = host.run(f"virsh ttyconsole {self.id}").strip()
        with open(os.open(path, os.O_RDWR | os.O_NOCTTY), "wb", buffering=0) as terminal:
            tty.setraw(terminal)
            terminal.write(f"{command}\n".encode())
            until("the guest has echoed the command", lambda: command in self.console(host)[start:])
            yield terminal
            status = until(
                "the guest's command has ended", lambda: re.search(r"exit status: (\d+)\.", self.console(host)[start:])
            )
        assert status[1] == "0" and "I/O error" not in self.console(host), self.console(host)

    def verify_disk(self, host):
        """Has the guest check data that its boot has not read."""
        with self.running(host, "verify"):
            pass
