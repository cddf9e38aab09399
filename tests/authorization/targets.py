"""The images, namespaces and tasks that operations act on, and the requests that create and remove them."""

import dataclasses

from callers import OWNER, setup

OCTETS = {"Content-Type": "application/octet-stream"}
JSON_PATCH = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
DATA = b"image data"
FORMATS = {"disk_format": "raw", "container_format": "bare"}
NAMESPACES = "/v2/metadefs/namespaces"
MEMBER_STATUSES = ("accepted", "pending", "rejected")
# The name of every image and namespace that an operation creates.
NEW = "new"


def replace(name, value):
    return [{"op": "replace", "path": f"/{name}", "value": value}]


@dataclasses.dataclass(frozen=True)
class Image:
    visibility: str
    owner: str | None
    # "queued", "staged", "active", "deactivated", or "copied" for an active image in two stores.
    state: str
    protected: bool = False
    members: tuple = ()

    def __str__(self):
        words = ["owned" if self.owner else "ownerless", self.visibility, self.state]
        words += ["protected"] * self.protected
        words += ["owner-is-member"] * (OWNER in self.members)
        words += ["once-shared"] * bool(self.members and self.visibility != "shared")
        return "-".join(words)

    def create(self, service):
        visibility = "shared" if self.members else self.visibility
        record = {"name": str(self), "owner": self.owner, "visibility": visibility, "protected": self.protected}
        key = service.prepare("POST", "/v2/images", record | FORMATS | {"tags": ["old"], "colour": "blue"})["id"]
        path = f"/v2/images/{key}"
        for member in self.members:
            service.prepare("POST", f"{path}/members", {"member": member})
            if member in ("accepted", "rejected"):
                service.prepare("PUT", f"{path}/members/{member}", {"status": member})
        if visibility != self.visibility:
            service.prepare("PATCH", path, replace("visibility", self.visibility), JSON_PATCH)
        if self.state != "queued":
            service.prepare("PUT", f"{path}/stage" if self.state == "staged" else f"{path}/file", DATA, OCTETS)
        if self.state == "deactivated":
            service.prepare("POST", f"{path}/actions/deactivate")
        if self.state == "copied":
            service.prepare("POST", f"{path}/import", {"method": {"name": "copy-image"}, "stores": ["store2"]})
            if not service.tasks_succeed(key):
                raise RuntimeError(f"{service.name} cannot copy the image {self}")
        return key

    def remove(self, service, key):
        if self.protected:
            service.prepare("PATCH", f"/v2/images/{key}", replace("protected", False), JSON_PATCH, missing_ok=True)
        service.prepare("DELETE", f"/v2/images/{key}", missing_ok=True)


@dataclasses.dataclass(frozen=True)
class Namespace:
    """A namespace of the owner. Glance's database has no namespaces or tasks without an owner."""

    visibility: str
    protected: bool = False
    state = None

    def __str__(self):
        words = [self.visibility] + ["protected"] * self.protected
        return "-".join([*words, "namespace"])

    def create(self, service):
        record = {
            "namespace": str(self),
            "visibility": self.visibility,
            "protected": self.protected,
            "objects": [{"name": "old"}],
            "properties": {"old": {"title": "Old", "type": "string"}},
            "tags": [{"name": "old"}],
            "resource_type_associations": [{"name": "old", "prefix": "hw_"}],
        }
        service.prepare("POST", NAMESPACES, record, caller=setup(OWNER))
        return str(self)

    def remove(self, service, key):
        if self.protected:
            service.prepare("PUT", f"{NAMESPACES}/{key}", {"namespace": key}, missing_ok=True)
        service.prepare("DELETE", f"{NAMESPACES}/{key}", missing_ok=True)


@dataclasses.dataclass(frozen=True)
class Task:
    """A finished import. No operation changes a task, so it is never removed."""

    owner: str
    state = None

    def __str__(self):
        return f"task-of-{self.owner}"

    def create(self, service):
        record = {"name": f"image-of-{self}", "owner": OWNER, "visibility": "public"}
        image = service.prepare("POST", "/v2/images", record | FORMATS)["id"]
        path = f"/v2/images/{image}"
        service.prepare("PUT", f"{path}/stage", DATA, OCTETS)
        service.prepare("POST", f"{path}/import", {"method": {"name": "glance-direct"}}, caller=setup(self.owner))
        if not service.tasks_succeed(image):
            raise RuntimeError(f"{service.name} cannot run {self}")
        return service.prepare("GET", f"{path}/tasks")["tasks"][0]["id"]


def images():
    for visibility in ("public", "community", "shared", "private"):
        members = MEMBER_STATUSES if visibility == "shared" else ()
        for owner in (OWNER, None):
            for state in ("queued", "staged", "active", "deactivated", "copied"):
                yield Image(visibility, owner, state, members=members)
        yield Image(visibility, OWNER, "active", protected=True, members=members)
    yield Image("shared", OWNER, "active", members=(*MEMBER_STATUSES, OWNER))
    yield Image("private", OWNER, "active", members=MEMBER_STATUSES)


IMAGES = list(images())
METADEF_NAMESPACES = [Namespace("public"), Namespace("private"), Namespace("public", protected=True)]
TASKS = [Task(OWNER), Task("other")]
# The tasks come first, so that they are the oldest in a list of tasks.
ALL = [*TASKS, *IMAGES, *METADEF_NAMESPACES]
