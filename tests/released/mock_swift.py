"""Saves a container of a real Swift, and replays it. The replay lists, reads and deletes objects, but stores none."""

import json
from urllib.parse import parse_qsl, unquote, urlsplit

from nodes import send

# The login of tests/servers/swift.sh.
AUTH_PATH, USER, KEY = "/auth/v1.0", "image:service", "imagekey"
ACCOUNT, CONTAINER = "/v1/AUTH_image", "/glance"
SAVED_HEADERS = ("etag", "last-modified", "x-timestamp", "x-static-large-object", "x-object-")


def save_container(port, folder):
    """Writes each object's listing entry, headers and manifest to `index.json`, and each plain object to a file."""
    login = send(port, "GET", AUTH_PATH, headers={"X-Auth-User": USER, "X-Auth-Key": KEY})

    def get(suffix):
        return send(port, "GET", ACCOUNT + CONTAINER + suffix, headers={"X-Auth-Token": login.headers["X-Auth-Token"]})

    folder.mkdir()
    objects = {}
    for entry in get("?format=json").body:
        name = entry["name"]
        _, headers, body = get(f"/{name}")
        saved = {key: value for key, value in headers.items() if key.lower().startswith(SAVED_HEADERS)}
        objects[name] = {"entry": entry, "headers": saved}
        if "X-Static-Large-Object" in headers:
            objects[name]["manifest"] = get(f"/{name}?multipart-manifest=get").body
        else:
            (folder / name).write_bytes(body)
    (folder / "index.json").write_text(json.dumps(objects))


class SwiftReplay:
    def __init__(self, folder):
        self.folder = folder
        self.objects = json.loads((folder / "index.json").read_text())
        self.read_names = set()

    def content(self, name):
        if name not in self.objects:
            return b""
        if manifest := self.objects[name].get("manifest"):
            return b"".join(self.content(part["name"].removeprefix(CONTAINER + "/")) for part in manifest)
        return (self.folder / name).read_bytes()

    def respond(self, request):
        url = urlsplit(request.path)
        path, query = unquote(url.path), dict(parse_qsl(url.query))
        if path == AUTH_PATH:
            return 200, {"X-Auth-Token": "token", "X-Storage-Url": f"http://{request.headers['Host']}{ACCOUNT}"}, b""
        if path == ACCOUNT:
            return 204, {}, b""
        if path == ACCOUNT + CONTAINER:
            prefix, marker = query.get("prefix", ""), query.get("marker", "")
            objects = sorted(self.objects.items())
            return 200, {}, [saved["entry"] for name, saved in objects if name.startswith(prefix) and name > marker]
        return self.respond_for_object(request, path.removeprefix(f"{ACCOUNT}{CONTAINER}/"), query)

    def respond_for_object(self, request, name, query):
        if not (saved := self.objects.get(name)):
            return 404, {}, b""
        if request.command == "DELETE":
            del self.objects[name]
            return 204, {}, b""
        if query.get("multipart-manifest") == "get":
            return 200, saved["headers"], saved["manifest"]

        data = self.content(name)
        if request.command == "GET":
            self.read_names.add(name)
        if "Range" not in request.headers:
            return 200, saved["headers"], data
        first, last = map(int, request.headers["Range"].removeprefix("bytes=").split("-"))
        last = min(last, len(data) - 1)
        return 206, saved["headers"] | {"Content-Range": f"bytes {first}-{last}/{len(data)}"}, data[first : last + 1]
