"""Every operation of the Image API, as a request that is valid for a caller who is allowed to make it.

In paths and bodies, `@id@` stands for the target, `@project@` for the caller's project and `@url@` for a URL that
serves image data.
"""

import dataclasses
from collections.abc import Callable

from targets import DATA, FORMATS, IMAGES, JSON_PATCH, METADEF_NAMESPACES, NAMESPACES, NEW, OCTETS, TASKS, replace

IMAGE = "/v2/images/@id@"
NAMESPACE = f"{NAMESPACES}/@id@"
WITH_DATA = ("active", "copied", "deactivated")


@dataclasses.dataclass
class Operation:
    name: str
    method: str
    path: str
    body: object = None
    headers: dict = dataclasses.field(default_factory=dict)
    # Tells whether the operation can succeed on a target. Other targets are tried less often.
    suits: Callable = lambda target: True
    # Other targets are never tried.
    suitable_only: bool = False
    # Returns the set of things that a response reveals.
    shows: Callable | None = None
    # Requests that an admin sends first, as (method, path).
    before: tuple = ()
    # The operation counts as allowed only if the task that it starts succeeds.
    starts_task: bool = False

    @property
    def group(self):
        return self.name.partition(".")[0]

    @property
    def targets(self):
        if "@id@" not in self.path:
            return [None]
        if self.path.startswith(NAMESPACES):
            return METADEF_NAMESPACES
        if self.path.startswith("/v2/tasks"):
            return TASKS
        return [image for image in IMAGES if self.suits(image) or not self.suitable_only]


def in_state(*states):
    return lambda image: image.state in states


def has_members(image):
    return bool(image.members) and image.state == "active"


def listed(collection, field):
    return lambda document: {str(item[field]) for item in document.get(collection, [])}


def filled(*fields):
    return lambda document: {field for field in fields if document.get(field)}


def patch(name, changes, **more):
    return Operation(name, "PATCH", IMAGE, changes, JSON_PATCH, **more)


def image_operations():
    yield Operation("images.show", "GET", IMAGE, shows=filled("locations", "direct_url", "stores"))
    for name, query in {
        "default": "",
        "all": "&visibility=all",
        "community": "&visibility=community",
        "shared": "&visibility=shared&member_status=all",
        "pending": "&member_status=pending",
        "by-owner": "&owner=owner&visibility=private",
    }.items():
        yield Operation(f"images.list-{name}", "GET", f"/v2/images?limit=1000{query}", shows=listed("images", "name"))
    yield Operation("images.list-after", "GET", "/v2/images?limit=1&marker=@id@", suits=in_state("queued"))
    yield Operation("images.create", "POST", "/v2/images", {"name": NEW})
    for visibility in ("public", "community", "shared", "private"):
        record = {"name": NEW, "visibility": visibility}
        yield Operation(f"images.create-{visibility}", "POST", "/v2/images", record)
        yield Operation(f"images.create-{visibility}-for-owner", "POST", "/v2/images", record | {"owner": "owner"})
        yield patch(f"images.make-{visibility}", replace("visibility", visibility), suits=in_state("active"))
    yield Operation("images.create-ownerless", "POST", "/v2/images", {"name": NEW, "owner": None})
    yield patch("images.empty-patch", [], suits=in_state("active"))
    yield patch("images.rename", replace("name", "renamed"))
    yield patch("images.unprotect", replace("protected", False), suits=lambda image: image.protected)
    yield patch("images.replace-owner", replace("owner", "other"), suits=in_state("active"))
    yield patch("images.add-owner", [{"op": "add", "path": "/owner", "value": "other"}], suits=in_state("active"))
    yield patch("images.add-property", [{"op": "add", "path": "/shape", "value": "round"}], suits=in_state("queued"))
    yield patch("images.remove-property", [{"op": "remove", "path": "/colour"}], suits=in_state("active"))
    yield Operation("images.delete", "DELETE", IMAGE)
    for action in ("deactivate", "reactivate"):
        yield Operation(f"actions.{action}", "POST", f"{IMAGE}/actions/{action}", suits=in_state(*WITH_DATA))
    yield Operation("tags.add", "PUT", f"{IMAGE}/tags/new", suits=in_state("active"))
    yield Operation("tags.add-existing", "PUT", f"{IMAGE}/tags/old", suits=in_state("queued"))
    yield Operation("tags.delete", "DELETE", f"{IMAGE}/tags/old", suits=in_state("active"))


def data_operations():
    file, queued, readable = f"{IMAGE}/file", in_state("queued"), in_state(*WITH_DATA)
    yield Operation("data.upload", "PUT", file, DATA, OCTETS, suits=queued)
    yield Operation("data.stage", "PUT", f"{IMAGE}/stage", DATA, OCTETS, suits=queued)
    yield Operation("data.download", "GET", file, suits=readable)
    yield Operation("data.download-cached", "GET", file, suits=readable, before=(("GET", file),))
    # Glance crashes on a range of an image without data, whoever asks.
    first_bytes = {"Range": "bytes=0-1"}
    yield Operation("data.download-range", "GET", file, headers=first_bytes, suits=readable, suitable_only=True)
    yield Operation("data.download-from-store", "GET", f"{file}?prefer=store2", suits=in_state("copied"))
    for state, method, more in [
        ("staged", {"name": "glance-direct"}, {}),
        ("queued", {"name": "web-download", "uri": "@url@"}, {}),
        ("active", {"name": "copy-image"}, {"stores": ["store2"]}),
    ]:
        name, body = f"import.{method['name']}", {"method": method} | more
        yield Operation(name, "POST", f"{IMAGE}/import", body, suits=in_state(state), starts_task=True)


def location_operations():
    path, queued, copied = f"{IMAGE}/locations", in_state("queued"), in_state("copied")
    location = {"url": "@url@", "metadata": {"store": "web"}}
    yield Operation("locations.list", "GET", path, shows=lambda found: {at["metadata"]["store"] for at in found})
    yield Operation("locations.add", "POST", path, {"url": "@url@"}, suits=queued, starts_task=True)
    addition = [{"op": "add", "path": "/locations/-", "value": location}]
    yield patch("locations.patch-add", addition, suits=in_state("queued", "active"))
    yield patch("locations.patch-replace", replace("locations", [location]), suits=queued)
    yield patch("locations.patch-remove", [{"op": "remove", "path": "/locations/1"}], suits=copied)
    yield Operation("locations.delete-from-store", "DELETE", "/v2/stores/store2/@id@", suits=copied)


def member_operations():
    path = f"{IMAGE}/members"
    yield Operation("members.list", "GET", path, suits=has_members, shows=listed("members", "member_id"))
    yield Operation("members.add", "POST", path, {"member": "newcomer"}, suits=has_members)
    for name, member in [("accepted", "accepted"), ("self", "@project@")]:
        yield Operation(f"members.show-{name}", "GET", f"{path}/{member}", suits=has_members)
        yield Operation(f"members.update-{name}", "PUT", f"{path}/{member}", {"status": "accepted"}, suits=has_members)
        yield Operation(f"members.delete-{name}", "DELETE", f"{path}/{member}", suits=has_members)


def task_operations():
    # The node keeps the tasks of earlier cases, so the list is limited to the tasks that both services have.
    def task_owners(document):
        return listed("tasks", "owner")(document) & {task.owner for task in TASKS}

    oldest = f"/v2/tasks?sort_dir=asc&limit={len(TASKS)}"
    yield Operation("tasks.list", "GET", oldest, shows=task_owners)
    yield Operation("tasks.show", "GET", "/v2/tasks/@id@")
    # Without an explicit owner, Glance creates an ownerless image, which only an admin's task can fill.
    for name, owner in [("create", "@project@"), ("create-for-owner", "owner")]:
        record = {"name": NEW, "owner": owner} | FORMATS
        source = {"import_from": "@url@", "import_from_format": "raw", "image_properties": record}
        yield Operation(f"tasks.{name}", "POST", "/v2/tasks", {"type": "import", "input": source}, starts_task=True)
    yield Operation("tasks.of-image", "GET", f"{IMAGE}/tasks", suits=in_state("copied"), shows=listed("tasks", "owner"))


def cache_and_info_operations():
    active, clear = in_state("active"), ("DELETE", "/v2/cache")
    yield Operation("cache.list", "GET", "/v2/cache")
    yield Operation("cache.clear", *clear)
    yield Operation("cache.clean", "POST", "/v2/cache/clean")
    yield Operation("cache.prune", "POST", "/v2/cache/prune")
    yield Operation("cache.queue", "PUT", "/v2/cache/@id@", suits=active)
    yield Operation("cache.evict", "DELETE", "/v2/cache/@id@", suits=active, before=(clear,))
    yield Operation("cache.nodes", "GET", "/v2/cache/nodes/@id@", suits=active)
    yield Operation("cache.legacy-queue", "PUT", "/v2/queued_images/@id@", suits=active)
    for kind in ("cached", "queued"):
        yield Operation(f"cache.legacy-list-{kind}", "GET", f"/v2/{kind}_images")
        yield Operation(f"cache.legacy-clear-{kind}", "DELETE", f"/v2/{kind}_images")
        yield Operation(f"cache.legacy-delete-{kind}", "DELETE", f"/v2/{kind}_images/@id@", suits=active)
    for path in ("info/import", "info/stores", "info/stores/detail", "info/usage", "schemas/image"):
        yield Operation(f"info.{path.removeprefix('info/').replace('/', '-')}", "GET", f"/v2/{path}")


def metadef_operations():
    definitions = {
        "objects": {"name": NEW},
        "properties": {"name": NEW, "title": "New", "type": "string"},
        "tags": {"name": NEW},
        "resource_types": {"name": NEW},
    }
    contents = {
        "objects": [{"name": NEW}],
        "properties": {NEW: {"title": "New", "type": "string"}},
        "tags": [{"name": NEW}],
        "resource_type_associations": [{"name": NEW}],
    }
    yield Operation("metadefs.list", "GET", NAMESPACES, shows=listed("namespaces", "namespace"))
    yield Operation("metadefs.list-all-resource_types", "GET", "/v2/metadefs/resource_types")
    yield Operation("metadefs.create", "POST", NAMESPACES, {"namespace": NEW})
    yield Operation("metadefs.create-for-owner", "POST", NAMESPACES, {"namespace": NEW, "owner": "owner"})
    for part, content in contents.items():
        yield Operation(f"metadefs.create-with-{part}", "POST", NAMESPACES, {"namespace": NEW, part: content})
    yield Operation("metadefs.show", "GET", NAMESPACE, shows=filled(*contents))
    yield Operation("metadefs.update", "PUT", NAMESPACE, {"namespace": "@id@", "visibility": "public"})
    yield Operation("metadefs.give-away", "PUT", NAMESPACE, {"namespace": "@id@", "owner": "newcomer"})
    yield Operation("metadefs.delete", "DELETE", NAMESPACE)
    yield Operation("metadefs.add-tag", "POST", f"{NAMESPACE}/tags/{NEW}")
    yield Operation("metadefs.show-prefixed-property", "GET", f"{NAMESPACE}/properties/hw_old?resource_type=old")
    for part, definition in definitions.items():
        path = f"{NAMESPACE}/{part}"
        yield Operation(f"metadefs.list-{part}", "GET", path, shows=filled(*contents))
        yield Operation(f"metadefs.add-{part}", "POST", path, {"tags": [definition]} if part == "tags" else definition)
        yield Operation(f"metadefs.delete-one-of-{part}", "DELETE", f"{path}/old")
        if part != "resource_types":
            yield Operation(f"metadefs.show-one-of-{part}", "GET", f"{path}/old")
            yield Operation(f"metadefs.update-one-of-{part}", "PUT", f"{path}/old", definition)
            yield Operation(f"metadefs.clear-{part}", "DELETE", path)


OPERATIONS = [
    *image_operations(),
    *data_operations(),
    *location_operations(),
    *member_operations(),
    *task_operations(),
    *cache_and_info_operations(),
    *metadef_operations(),
]
