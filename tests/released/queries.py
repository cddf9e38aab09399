"""Lists the requests whose responses are recorded, and reduces a response to its recorded form.

A query is the text "USER METHOD PATH", optionally followed by the value of a Range header.
"""

import hashlib
import http.client
from urllib.parse import urlencode

from dataset import DATA, ID, IMAGE, NAMESPACE, PLAIN_NAMES, list_tasks
from nodes import ROLES
from results import StepError

RECORDED_HEADERS = ("ETag", "Content-MD5", "Content-Range", "Upload-Offset", "Upload-Length", "Upload-Complete")
EDGE_QUERIES = [f"alice GET {IMAGE[name]}/file" for name in ("plain", "pinned", "qcow2", "unicode")]
PLAIN_QUERIES = [f"admin GET {IMAGE[name]}{suffix}" for name in PLAIN_NAMES for suffix in ("", "/file")]
IMAGE_FILTERS = (
    "visibility=all&sort=name:asc",
    "visibility=community",
    "os_hidden=true",
    "tag=golden",
    "os_distro=debian",
    "status=saving",
    "size_min=1048576&sort=size:desc",
    "owner=bob",
    "disk_format=qcow2",
    urlencode({"tag": "标签"}),
    urlencode({"ключ": "значение"}),
    f"limit=3&marker={ID['pinned']}",
)


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def node_queries(node):
    for path in IMAGE.values():
        yield from (f"admin GET {path}{suffix}" for suffix in ("", "/file", "/members", "/tasks"))
        yield f"bob GET {path}/file"
    yield f"carol GET {IMAGE['plain']}/file bytes=1048570-2097160"
    yield from (f"{user} GET /v2/images?limit=100" for user in ROLES)
    yield from (f"admin GET /v2/images?{image_filter}" for image_filter in IMAGE_FILTERS)
    yield "carol GET /v2/images?visibility=shared&member_status=rejected"
    yield from ("admin GET /v2/deleted_images", "admin GET /v2/tasks", "admin GET /v2/metadefs/resource_types")
    yield from (f"admin GET /v2/tasks/{task['id']}" for task in list_tasks(node))
    yield from (f"{user} GET /v2/metadefs/namespaces" for user in ("admin", "bob"))
    yield from (f"admin GET {NAMESPACE}{suffix}" for suffix in ("", "/objects/Quota", "/properties/cores", "/tags"))


def observe(node, query):
    """Returns the status and, for a success, the recorded headers and either the JSON or the body's digest."""
    user, method, path, *byte_range = query.split(" ")
    range_header = {"Range": byte_range[0]} if byte_range else None
    try:
        status, headers, body = node.request(method, path, user=user, headers=range_header)
    except (OSError, http.client.HTTPException) as error:
        return {"status": f"no complete response: {error!r}"}
    observed = {"status": status}
    if status < 300:
        observed["headers"] = {name: headers[name] for name in RECORDED_HEADERS if name in headers}
        if isinstance(body, bytes):
            observed |= {"bytes": len(body), "sha256": sha256(body)}
        else:
            observed["json"] = sort_tags(body)
    return observed


def observe_all(node, queries=None):
    """Returns the responses to `queries`, by default all of `node_queries`. Fails if a download has wrong data."""
    responses = {query: observe(node, query) for query in queries or node_queries(node)}
    for name, data in DATA.items():
        response = responses.get(f"admin GET {IMAGE[name]}/file")
        if response and response["status"] == 200 and response["sha256"] != sha256(data):
            raise StepError(f"the download of image {name} differs from its upload")
    return responses


def sort_tags(value, key=None):
    """Sorts every list of image tags, because the API does not define their order."""
    if isinstance(value, dict):
        return {name: sort_tags(item, name) for name, item in value.items()}
    if not isinstance(value, list):
        return value
    if key == "tags" and all(isinstance(tag, str) for tag in value):
        return sorted(value)
    return [sort_tags(item) for item in value]
