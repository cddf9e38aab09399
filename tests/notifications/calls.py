"""API calls that cause every notification that Glance can send, and the web server that imports download from."""

import dataclasses
import hashlib
from collections.abc import Iterator

from rig.web import WebServer, mock
from wire import Request

DATA = b"disk" * 1024
OCTETS = {"Content-Type": "application/octet-stream"}
PATCH = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
RAW = {"disk_format": "raw", "container_format": "bare"}


def web_server() -> WebServer:
    """Serves `DATA` at every path except /missing."""
    return mock(lambda request: (404 if request.path == "/missing" else 200, {}, DATA))


@dataclasses.dataclass
class Call:
    """One request and its expected status. If work continues after the response, `last` is its final event."""

    name: str
    status: int
    request: Request
    last: str = ""


def create(name: str, **fields: object) -> Call:
    body = {"name": name, **RAW, **fields}
    return Call(f"create-{name}", 201, Request("alpha", "POST", "/v2/images", body=body, save=f"@{name}@"))


def patch(name: str, image: str, *steps: tuple[str, str, object], persona: str = "alpha", status: int = 200) -> Call:
    body = [{"op": op, "path": path} | ({} if op == "remove" else {"value": value}) for op, path, value in steps]
    return Call(name, status, Request(persona, "PATCH", f"/v2/images/@{image}@", PATCH, body))


def upload(name: str, image: str, status: int = 204, target: str = "file", headers: dict | None = None) -> Call:
    return Call(name, status, Request("alpha", "PUT", f"/v2/images/@{image}@/{target}", OCTETS | (headers or {}), DATA))


def start_import(name: str, image: str, method: dict, last: str = "task.success", **options: object) -> Call:
    request = Request("alpha", "POST", f"/v2/images/@{image}@/import", body={"method": method, **options})
    return Call(name, 202, request, last)


def image_calls() -> Iterator[Call]:
    path = "/v2/images/@full@"
    yield Call("create-empty", 201, Request("alpha", "POST", "/v2/images", body={}, save="@empty@"))
    yield create("full", tags=["one"], min_disk=1, min_ram=2, os_distro="debian", note='Ü "<b>"\n')
    yield patch("patch", "full", ("replace", "/name", "renamed"), ("add", "/color", "red"), ("remove", "/note", None))
    yield patch("patch-same-value", "full", ("replace", "/name", "renamed"))
    yield patch("patch-nothing", "full")
    yield patch("patch-refused", "full", ("replace", "/status", "active"), status=403)
    yield patch("patch-hidden", "empty", ("replace", "/os_hidden", True))
    yield patch("patch-public", "empty", ("replace", "/visibility", "public"), persona="admin")
    yield Call("tag-add", 204, Request("alpha", "PUT", f"{path}/tags/two"))
    yield Call("tag-add-again", 204, Request("alpha", "PUT", f"{path}/tags/two"))
    yield Call("tag-remove", 204, Request("alpha", "DELETE", f"{path}/tags/one"))
    yield Call("download-no-data", 204, Request("alpha", "GET", f"{path}/file"))
    yield upload("upload", "full")
    yield upload("upload-again", "full", 409)
    yield Call("show", 200, Request("alpha", "GET", path))
    yield Call("download-range", 206, Request("alpha", "GET", f"{path}/file", {"Range": "bytes=10-109"}), "image.send")
    yield Call("download", 200, Request("alpha", "GET", f"{path}/file"), "image.send")
    yield Call("member-add", 200, Request("alpha", "POST", f"{path}/members", body={"member": "beta0"}))
    yield Call("member-accept", 200, Request("beta", "PUT", f"{path}/members/beta0", body={"status": "accepted"}))
    yield Call("download-cached-by-member", 200, Request("beta", "GET", f"{path}/file"), "image.send")
    yield Call("member-remove", 204, Request("alpha", "DELETE", f"{path}/members/beta0"))
    yield Call("member-add-other", 200, Request("alpha", "POST", f"{path}/members", body={"member": "gamma"}))
    for action in ("deactivate", "deactivate-again", "reactivate", "reactivate-again"):
        yield Call(action, 204, Request("alpha", "POST", f"{path}/actions/{action.removesuffix('-again')}"))
    copy = {"method": {"name": "copy-image"}, "stores": ["store2"]}
    yield Call("copy-image", 202, Request("admin", "POST", f"{path}/import", body=copy), "task.success")
    yield Call("delete-from-store", 204, Request("admin", "DELETE", "/v2/stores/store2/@full@"))
    yield Call("delete-active", 204, Request("alpha", "DELETE", path))
    yield Call("delete-queued", 204, Request("admin", "DELETE", "/v2/images/@empty@"))
    yield create("second")
    yield upload("upload-to-named-store", "second", headers={"X-Image-Meta-Store": "store2"})
    yield create("failing")
    # Without Content-Length, the wrong size shows only after the upload has begun.
    wrong_size = {"X-Openstack-Image-Size": "5000", "Transfer-Encoding": "chunked"}
    yield upload("upload-wrong-size", "failing", 400, headers=wrong_size)
    yield create("mismatch", disk_format="qcow2")
    yield upload("upload-wrong-format", "mismatch", 415)


def import_calls(web: str) -> Iterator[Call]:
    yield create("staged")
    yield upload("stage", "staged", target="stage")
    yield start_import("import-direct", "staged", {"name": "glance-direct"})
    yield create("both")
    yield upload("stage-for-two-stores", "both", target="stage")
    yield start_import("import-two-stores", "both", {"name": "glance-direct"}, stores=["store1", "store2"])
    yield create("web")
    yield start_import("web-download", "web", {"name": "web-download", "uri": f"{web}/disk"})
    yield create("missing")
    method = {"name": "web-download", "uri": f"{web}/missing"}
    yield start_import("web-download-fails", "missing", method, "task.failure")
    for name, source, last in (("task-import", "disk", "task.success"), ("task-fails", "missing", "task.failure")):
        given = {"import_from": f"{web}/{source}", "import_from_format": "raw", "image_properties": RAW}
        yield Call(name, 201, Request("admin", "POST", "/v2/tasks", body={"type": "import", "input": given}), last)


def location_calls(web: str) -> Iterator[Call]:
    yield create("located")
    hashes = {"os_hash_algo": "sha512", "os_hash_value": hashlib.sha512(DATA).hexdigest()}
    body = {"url": f"{web}/located", "validation_data": hashes}
    yield Call(
        "location-add", 202, Request("alpha", "POST", "/v2/images/@located@/locations", body=body), "task.success"
    )
    yield create("patched")
    for name in ("first", "second"):
        location = {"url": f"{web}/{name}", "metadata": {}}
        yield patch(f"location-patch-{name}", "patched", ("add", "/locations/-", location), persona="admin")
    yield patch("location-remove", "patched", ("remove", "/locations/1", None), persona="admin")


def metadef_calls() -> Iterator[Call]:
    def call(name: str, status: int, method: str, path: str, body: object = None, **headers: str) -> Call:
        return Call(name, status, Request("admin", method, f"/v2/metadefs/namespaces{path}", headers, body))

    text = {"title": "Text", "type": "string", "description": "d", "default": "a", "enum": ["a", "b"], "pattern": "^."}
    text |= {"minLength": 1, "maxLength": 9, "readonly": True, "operators": ["<or>"]}
    number = {"title": "Number", "type": "integer", "minimum": 0, "maximum": 9}
    array = {"title": "List", "type": "array", "items": {"type": "string", "enum": ["a"]}, "uniqueItems": True}
    array |= {"minItems": 1, "maxItems": 2, "additionalItems": False}
    fields = {"display_name": "Display", "description": "d", "visibility": "public", "protected": False}
    yield call("namespace-create", 201, "POST", "", {"namespace": "Old"})
    yield call("namespace-rename", 200, "PUT", "/Old", {"namespace": "N", **fields})
    definition = {"name": "o", "description": "d", "required": ["text"]}
    definition["properties"] = {"text": text, "number": number}
    yield call("object-create", 201, "POST", "/N/objects", definition)
    yield call("object-create-with-array", 201, "POST", "/N/objects", {"name": "a", "properties": {"array": array}})
    yield call("object-create-bare", 201, "POST", "/N/objects", {"name": "bare"})
    yield call("object-rename", 200, "PUT", "/N/objects/o", {"name": "o2", "properties": {"number": number}})
    yield call("object-delete", 204, "DELETE", "/N/objects/o2")
    yield call("objects-delete", 204, "DELETE", "/N/objects")
    for name, schema in (("text", text), ("number", number), ("array", array)):
        yield call(f"property-create-{name}", 201, "POST", "/N/properties", {"name": name, **schema})
    yield call("property-rename", 200, "PUT", "/N/properties/text", {"name": "p2", **number})
    yield call("property-delete", 204, "DELETE", "/N/properties/p2")
    yield call("properties-delete", 204, "DELETE", "/N/properties")
    association = {"name": "OS::Glance::Image", "prefix": "hw_", "properties_target": "image"}
    yield call("resource-type-create", 201, "POST", "/N/resource_types", association)
    yield call("resource-type-delete", 204, "DELETE", "/N/resource_types/OS::Glance::Image")
    yield call("metadef-tag-create", 201, "POST", "/N/tags/t")
    yield call("metadef-tag-rename", 200, "PUT", "/N/tags/t", {"name": "t2"})
    yield call("metadef-tag-delete", 204, "DELETE", "/N/tags/t2")
    yield call("metadef-tags-create", 201, "POST", "/N/tags", {"tags": [{"name": "a"}, {"name": "b"}]})
    yield call(
        "metadef-tags-append", 201, "POST", "/N/tags", {"tags": [{"name": "c"}]}, **{"X-Openstack-Append": "True"}
    )
    yield call("metadef-tags-replace", 201, "POST", "/N/tags", {"tags": [{"name": "d"}]})
    yield call("metadef-tags-delete", 204, "DELETE", "/N/tags")
    yield call("namespace-delete", 204, "DELETE", "/N")
    parts = {"properties": {"number": number}, "objects": [{"name": "o"}], "tags": [{"name": "t"}]}
    parts["resource_type_associations"] = [{"name": "OS::Nova::Flavor"}]
    yield call("namespace-create-with-parts", 201, "POST", "", {"namespace": "Whole", **fields, **parts})
    yield call("namespace-delete-with-parts", 204, "DELETE", "/Whole")


def all_calls(web: str) -> list[Call]:
    """Returns the calls in their order. `web` is the URL of `web_server`."""
    return [*image_calls(), *import_calls(web), *location_calls(web), *metadef_calls()]
