"""A stand-in for nova-compute: the steps of its libvirt driver, in its order and as its user.

A server is a dictionary with its `uuid`, its `name`, the ID of its `image`, and the attributes of its disk's `driver`.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import pwd
import shutil
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

import libvirt

INSTANCES = Path("/var/lib/nova/instances")
IMAGE_API = "http://10.0.2.100:9292"
DOMAIN = Path(__file__).with_name("domain.xml").read_text()
# As Nova attaches an iSCSI volume.
VOLUME = """<disk type="block" device="disk">
  <driver name="qemu" type="raw" cache="none" io="native"/>
  <source dev="{device}"/>
  <target dev="vdb" bus="virtio"/>
</disk>"""
LIVE_AND_PERSISTENT = libvirt.VIR_DOMAIN_AFFECT_LIVE | libvirt.VIR_DOMAIN_AFFECT_CONFIG
TIMEOUT = 300

# Only the saved ID stays root's, for `privileged`. Programs that this process starts do not inherit it.
USER = pwd.getpwnam("nova")
os.chdir(USER.pw_dir)
os.initgroups("nova", USER.pw_gid)
os.setgid(USER.pw_gid)
os.setresuid(USER.pw_uid, USER.pw_uid, 0)

libvirt.registerErrorHandler(lambda *_: None, None)
connection = libvirt.open("qemu:///system")
# libvirt runs QEMU once to answer this. A test that holds a start must not catch that run instead.
connection.getCapabilities()


@contextlib.contextmanager
def privileged():
    """Stands for a call to Nova's privileged helper."""
    os.seteuid(0)
    try:
        yield
    finally:
        os.seteuid(USER.pw_uid)


@contextlib.contextmanager
def locked(base):
    (INSTANCES / "locks").mkdir(exist_ok=True)
    with open(INSTANCES / "locks" / f"nova-{base.name}", "a") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        yield


def wait_until(is_done, what):
    deadline = time.monotonic() + TIMEOUT
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.5)


def qemu_img(*arguments):
    done = subprocess.run(["qemu-img", *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise OSError(done.stderr)
    return done.stdout


def image_info(path):
    return json.loads(qemu_img("info", path, "--force-share", "--output=json"))


def inspect_format(path):
    """Stands for Nova's format inspector, which reads the start of the file."""
    with open(path, "rb") as file:
        file.read(4096)


def download(image, base):
    part, converted = base.with_suffix(".part"), base.with_suffix(".converted")
    url = f"{IMAGE_API}/v2/images/{image}/file"
    with urllib.request.urlopen(url, timeout=TIMEOUT) as response, open(part, "wb") as file:
        shutil.copyfileobj(response, file)

    source_format = image_info(part)["format"]
    if source_format != "raw":
        qemu_img("convert", "-t", "none", "-O", "raw", "-f", source_format, part, converted)
        converted.rename(part)
    part.rename(base)


def create_overlay(path, base):
    inspect_format(base)
    options = f"backing_file={base},backing_fmt={image_info(base)['format']}"
    qemu_img("create", "-f", "qcow2", "-o", options, path)


def make_disk(server):
    """Follows `Qcow2.cache`, for a flavor without a disk size. Returns true if it has downloaded the image."""
    disk = INSTANCES / server["uuid"] / "disk"
    base = INSTANCES / "_base" / hashlib.sha1(server["image"].encode()).hexdigest()
    disk.parent.mkdir(exist_ok=True)
    base.parent.mkdir(exist_ok=True)
    if os.path.exists(disk) and os.path.exists(base):
        return False

    has_downloaded = False
    if not os.path.exists(base):
        with locked(base):
            if not os.path.exists(base):
                download(server["image"], base)
                has_downloaded = True

    inspect_format(base)
    with privileged(), contextlib.suppress(PermissionError):
        os.utime(base)
    if not os.path.exists(disk):
        with locked(base):
            create_overlay(disk, base)
    return has_downloaded


def start(server):
    directory = INSTANCES / server["uuid"]
    with contextlib.suppress(PermissionError):
        open(directory / "console.log", "a").close()
    connection.defineXML(DOMAIN.format(directory=directory, **server)).create()


def destroy(server):
    for domain in connection.listAllDomains():
        if domain.UUIDString() == server["uuid"]:
            is_persistent = domain.isPersistent()
            if domain.isActive():
                domain.destroy()
            if is_persistent:
                domain.undefine()


def hard_reboot(server):
    """Returns true if it has downloaded the image."""
    destroy(server)
    image_info(INSTANCES / server["uuid"] / "disk")
    has_downloaded = make_disk(server)
    start(server)
    return has_downloaded


def delete(server):
    destroy(server)
    if (INSTANCES / server["uuid"]).exists():
        shutil.rmtree(INSTANCES / server["uuid"])


def copy_running_disk(server, delta):
    """Follows `_live_snapshot`. The domain is transient meanwhile, as a block copy requires."""
    domain = connection.lookupByUUIDString(server["uuid"])
    disk = str(INSTANCES / server["uuid"] / "disk")
    xml = domain.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE | libvirt.VIR_DOMAIN_XML_SECURE)
    create_overlay(delta, image_info(disk)["backing-filename"])

    domain.undefine()
    try:
        flags = libvirt.VIR_DOMAIN_BLOCK_REBASE_COPY | libvirt.VIR_DOMAIN_BLOCK_REBASE_REUSE_EXT
        domain.blockRebase(disk, str(delta), 0, flags | libvirt.VIR_DOMAIN_BLOCK_REBASE_SHALLOW)
        wait_until(lambda: "ready='yes'" in domain.XMLDesc(), "the block copy is not ready")
        domain.blockJobAbort(disk)
        with privileged():
            os.chown(delta, USER.pw_uid, -1)
    finally:
        connection.defineXML(xml)


def begin_snapshot(server):
    """The half of a live snapshot that involves libvirt. Returns the directory to pass to `finish_snapshot`."""
    (INSTANCES / "snapshots").mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=INSTANCES / "snapshots"))
    directory.chmod(0o701)
    copy_running_disk(server, directory / "snapshot.delta")
    return str(directory)


def finish_snapshot(directory):
    """The half that reads the whole image. Returns the SHA-256 of the raw disk that Nova would upload."""
    snapshot = Path(directory, "snapshot")
    qemu_img("convert", "-f", "qcow2", "-O", "raw", snapshot.with_suffix(".delta"), snapshot)
    with open(snapshot, "rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    shutil.rmtree(directory)
    return digest


def attach_volume(server, device):
    domain = connection.lookupByUUIDString(server["uuid"])
    domain.attachDeviceFlags(VOLUME.format(device=device), LIVE_AND_PERSISTENT)


def detach_volume(server, device):
    domain = connection.lookupByUUIDString(server["uuid"])
    domain.detachDeviceFlags(VOLUME.format(device=device), LIVE_AND_PERSISTENT)
    wait_until(lambda: device not in domain.XMLDesc(), "the volume is still attached")
