"""The commands and routes that growth.py times, and the reason for each one that it leaves out."""

from dataclasses import dataclass

DATA = bytes(range(256)) * 256
FORMATS = {"disk_format": "raw", "container_format": "bare"}
PROPERTY = {"title": "Title", "type": "string"}
NAMESPACES = "/v2/metadefs/namespaces"
NAMESPACE = NAMESPACES + "/{namespace}"
REPLICATED, MYSQL = ("replicated",), ("mysql",)
EXTENSION = "/v2/images/{id}/glimpse/v1"
UPLOAD = "/v2/images/{id}/uploads/{upload}"
# The mirror never answers this request, so the task runs until it is cancelled.
TASK_INPUT = {"import_from": "{mirror}/stalled", "import_from_format": "raw", "image_properties": FORMATS}
HOLD = (("Glimpse-Hold", "{token}"),)


@dataclass(frozen=True)
class Route:
    """A request. `{id}` is the image that the round has created last, unless `is_stored` selects the one with data."""

    method: str
    path: str
    body: object = None
    query: str = ""
    headers: tuple[tuple[str, str], ...] = ()
    # The placeholder that takes the `id` of the response.
    id_name: str = ""
    # The status that is no failure, although it is an error.
    refusal: int = 0
    is_stored: bool = False
    is_whole: bool = False

    @property
    def name(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def label(self) -> str:
        return " with ".join([self.name + self.query, *(name for name, _ in self.headers[:1])])


@dataclass(frozen=True)
class Command:
    """A run of the binary, in a directory that the commands of one round share."""

    name: str
    arguments: str = ""
    is_whole: bool = False
    registries: tuple[str, ...] = ("replicated", "mysql")
    # Whose configuration it reads: that of the `node` or its `edge`, or that of a `new` node without any data.
    config: str = "node"
    # The exit code that is no failure, although it is not 0.
    refusal: int = 0

    @property
    def label(self) -> str:
        return f"{self.name} {self.arguments}".strip()


Call = Route | Command


def definition_routes(kind: str, body: dict[str, str]) -> list[Route]:
    """Returns the requests that create, read, change and delete a metadata definition of one kind."""
    every, one = f"{NAMESPACE}/{kind}", f"{NAMESPACE}/{kind}/{{name}}"
    body = {"name": "{name}", **body}
    create = Route("POST", one) if kind == "tags" else Route("POST", every, body)
    reads = [Route("GET", every), Route("GET", one)]
    return [create, *reads, Route("PUT", one, body), Route("DELETE", one), Route("DELETE", every)]


CREATE = Route("POST", "/v2/images", FORMATS, id_name="id")

# A round makes these requests in order.
ROUTES = [
    *(Route("GET", path) for path in ("/", "/versions", "/healthcheck", "/openapi.json", "/v2/info/usage")),
    *(Route("GET", f"/v2/info/{name}") for name in ("import", "stores", "stores/detail")),
    Route("GET", "/v2/images"),
    Route("GET", "/v2/images", query="?name=stored"),
    Route("GET", "/v2/images", query="?sort=name:asc"),
    Route("GET", "/v2/images", query="?tag=tag-1&property-1=value-1"),
    Route("GET", "/v2/deleted_images", query="?limit=1"),
    Route("GET", "/v2/tasks", query="?limit=1"),
    CREATE,
    Route("GET", "/v2/images/{id}"),
    Route("PATCH", "/v2/images/{id}", [{"op": "add", "path": "/os_distro", "value": "debian"}]),
    Route("PUT", "/v2/images/{id}/tags/{tag}"),
    Route("DELETE", "/v2/images/{id}/tags/{tag}"),
    Route("POST", "/v2/images/{id}/members", {"member": "{member}"}),
    Route("GET", "/v2/images/{id}/members"),
    Route("GET", "/v2/images/{id}/members/{member}"),
    Route("PUT", "/v2/images/{id}/members/{member}", {"status": "accepted"}),
    Route("DELETE", "/v2/images/{id}/members/{member}"),
    Route("PUT", "/v2/images/{id}/file", DATA),
    Route("GET", "/v2/images/{id}/tasks"),
    Route("GET", "/v2/images/{id}/locations"),
    Route("POST", "/v2/images/{id}/actions/deactivate"),
    Route("POST", "/v2/images/{id}/actions/reactivate"),
    Route("DELETE", "/v2/images/{id}"),
    Route("POST", "/v2/images/{id}/actions/restore"),
    Route("DELETE", "/v2/images/{id}"),
    CREATE,
    Route("PUT", "/v2/images/{id}/stage", DATA),
    Route("POST", "/v2/images/{id}/import", {"method": {"name": "glance-direct"}}),
    CREATE,
    Route("POST", "/v2/images/{id}/locations", {"url": "{mirror}/disk.raw"}),
    CREATE,
    # One entry of a delta, which is a chunk of zeros.
    Route("PUT", EXTENSION + "/delta", b"\0", headers=(("X-OpenStack-Image-Size", "4096"),)),
    CREATE,
    Route("PUT", "/v2/images/{id}/file", b"", headers=(("Upload-Complete", "?0"),)),
    Route(
        "PATCH",
        UPLOAD,
        DATA,
        headers=(("Content-Type", "application/partial-upload"), ("Upload-Offset", "0"), ("Upload-Complete", "?0")),
    ),
    *(Route(method, UPLOAD) for method in ("HEAD", "GET", "DELETE")),
    Route("POST", "/v2/tasks", {"type": "import", "input": TASK_INPUT}, id_name="task"),
    Route("GET", "/v2/tasks/{task}"),
    Route("POST", "/v2/tasks/{task}/actions/cancel"),
    Route("DELETE", "/v2/tasks/{task}", refusal=405),
    # The commands cancel this task.
    Route("POST", "/v2/tasks", {"type": "import", "input": TASK_INPUT}, id_name="task"),
    Route("GET", EXTENSION + "/chunks", query="?at=0", is_stored=True),
    Route("POST", EXTENSION + "/bootset", {"chunks": [0]}, is_stored=True),
    Route("GET", EXTENSION + "/qcow2", is_stored=True),
    Route("POST", EXTENSION + "/hold", query="?manifest={manifest}&size={size}", headers=HOLD, is_stored=True),
    Route("GET", EXTENSION + "/hold/chunks", query="?at=0", headers=HOLD, is_stored=True),
    *(Route(method, EXTENSION + "/hold/lease", headers=HOLD, is_stored=True) for method in ("PUT", "DELETE")),
    # The commands end this hold.
    Route("POST", EXTENSION + "/hold", query="?manifest={manifest}&size={size}", headers=HOLD, is_stored=True),
    Route("GET", "/v2/glimpse/v1/changes", query="?follow=images"),
    Route("POST", "/v2/glimpse/v1/events", {"tickets": {}}),
    Route("HEAD", "/v2/images/{id}/file", is_stored=True),
    Route("GET", "/v2/images/{id}/file", is_stored=True),
    Route("GET", "/v2/images/{id}/glimpse/v1/manifest", is_stored=True),
    Route("GET", "/v2/images/{id}/glimpse/v1/bootset", is_stored=True),
    Route("PUT", "/v2/cache/{id}", is_stored=True),
    Route("GET", "/v2/cache/explain/{id}", is_stored=True),
    Route("GET", "/v2/cache/nodes/{id}", is_stored=True),
    Route("PUT", "/v2/cache/pins/{id}", is_stored=True),
    Route("DELETE", "/v2/cache/pins/{id}", is_stored=True),
    Route("DELETE", "/v2/cache/{id}", is_stored=True),
    Route("GET", "/v2/cache", is_whole=True),
    Route("DELETE", "/v2/cache", is_whole=True),
    Route("POST", "/v2/cache/clean", is_whole=True),
    Route("POST", "/v2/cache/prune", is_whole=True),
    Route("GET", NAMESPACES, query="?limit=1"),
    Route("GET", "/v2/metadefs/resource_types"),
    Route("POST", NAMESPACES, {"namespace": "{namespace}"}),
    Route("GET", NAMESPACE),
    Route("PUT", NAMESPACE, {"namespace": "{namespace}", "description": "Changed"}),
    *definition_routes("properties", PROPERTY),
    *definition_routes("objects", {}),
    *definition_routes("tags", {}),
    Route("POST", NAMESPACE + "/tags", {"tags": [{"name": "{name}"}]}),
    Route("POST", NAMESPACE + "/resource_types", {"name": "{name}"}),
    Route("GET", NAMESPACE + "/resource_types"),
    Route("DELETE", NAMESPACE + "/resource_types/{name}"),
    Route("DELETE", NAMESPACE),
]

# These groups call the Image API. All other commands read the node's configuration.
API_COMMANDS = ("image", "cache", "task", "metadefs", "catalog")
COMMANDS: list[Call] = [
    *(Command(name) for name in ("status", "check", "reload", "store list", "store check", "worker list", "hold list")),
    *(Command(f"worker {order}", "reaper") for order in ("show", "pause", "resume")),
    Command("task show", "{task}"),
    Command("task cancel", "{task}"),
    Command("hold end", "{stored}"),
    Command("worker set", "store-auditor rate=64MiB"),
    Command("clock reset", "--yes"),
    Command("store stat", "{location}"),
    Command("store get", "{location} object"),
    *(Command(name, is_whole=True) for name in ("usage", "image list", "image deleted", "task list", "cache list")),
    Command("image list", "stored"),
    Command("image create", "--name empty-{round} --disk-format raw"),
    Command("image import", "empty-{round} --file {data} --wait"),
    Command("image copy", "empty-{round} --to second"),
    Command("image move", "empty-{round} --to third --from local"),
    Command("image delete", "empty-{round}"),
    Command("image restore", "{deleted}"),
    Command("image copy", "{deleted} --to {store}"),
    Route("DELETE", "/v2/stores/{store}/{deleted}"),
    Command("image show", "{prefix}"),
    Command("image upload", "{data} --name new-{round} --disk-format raw"),
    Command("image download", "new-{round} download"),
    *(Command(f"image {verb}", "new-{round} --tag tag") for verb in ("set", "unset")),
    Command("image share", "new-{round} {member}"),
    *(Command(f"image {verb}", "new-{round} --project {member}") for verb in ("accept", "reject")),
    Command("image unshare", "new-{round} {member}"),
    *(Command(f"image {verb}", "new-{round}") for verb in ("show", "members", "deactivate", "reactivate", "publish")),
    Command("image url", "new-{round}"),
    *(Command(f"cache {verb}", "new-{round}") for verb in ("fetch", "pin", "unpin", "explain", "drop")),
    *(Command(f"image {verb}", "{stored}") for verb in ("hide", "unhide")),
    Command("edge prefetch", "{stored} --edge {edge}"),
    Command("edge bootset pin", "{stored} --edge {edge}"),
    *(Command(f"edge {name}", config="edge") for name in ("status", "bootset show", "bootset learn")),
    Command("replicate livecopy", "{source} {url} --image {new}"),
    Command("replicate dump", "{source} one --image {dumped}"),
    Command("replicate load", "one {url}"),
    *(Command("catalog sync", f"{file}.toml") for file in ("first", "second")),
    *(Command(f"catalog {verb}", "catalog-{round}") for verb in ("rollback", "forget")),
    Command("metadefs load", "namespace.json"),
    Command("policy list"),
    Command("cache clean", is_whole=True),
    Command("cache clear", is_whole=True),
    Command("doctor", "registry", is_whole=True),
    Command("metadefs export", "--path .", is_whole=True),
    Command("replicate dump", "{url} dump --dry-run", is_whole=True),
    Command("replicate size", "{url}", is_whole=True),
    Command("replicate compare", "{url} {url}", is_whole=True),
    Command("backup", "saved", is_whole=True),
    Command("cluster snapshot inspect", "saved", is_whole=True),
    Command("cluster snapshot save", "snapshot", is_whole=True, registries=REPLICATED),
    Command("worker run", "snapshotter", is_whole=True),
    Command("cluster snapshot list"),
    Command("cluster snapshot fetch", "{snapshot} fetched", is_whole=True),
    Command("cluster snapshot restore", "saved", is_whole=True, config="new"),
    Command("restore", "saved", is_whole=True, config="new"),
    Command("serve", is_whole=True),
    Command("registry backup", "registry", is_whole=True),
    Command("registry compare", "registry this", is_whole=True),
    Command("registry restore", "registry", is_whole=True, config="new"),
    Command("registry import", "--from {database}", is_whole=True, registries=MYSQL, config="new"),
    Command("registry export", "--to {empty_database}", is_whole=True, registries=REPLICATED),
    Command("registry migrate", registries=MYSQL),
    Command("registry unmigrate", refusal=2, is_whole=True, registries=MYSQL),
    Command("registry reopen", "--yes"),
    Command("glance-manage", "db purge --config-file {glance_config}", is_whole=True, registries=MYSQL),
    Command("registry check", is_whole=True),
    Command("registry stats", is_whole=True),
]

# The calls that have no input that grows with the registry, by the reason.
CONSTANT = {
    "It prints or serves a text that is built into the binary": (
        "completions",
        "man",
        "catalog init",
        "GET /v2/schemas/{name}",
        "GET /v2/schemas/metadefs/{name}",
    ),
    "It reads only configuration and policy files": ("config from-glance", "policy check", "policy explain"),
    "It only makes or revokes a certificate or a token": ("cluster init", "cluster token", "edge revoke"),
    "It reads or changes only the membership or the leader": ("cluster status", "cluster promote", "cluster transfer"),
    "It only lets a waiting worker go on": ("worker confirm",),
    "It writes an edge's configuration, and starts the edge with an empty cache": ("edge up",),
}

# The calls whose input can grow, by what this script lacks to make them.
UNTIMED = {
    "It needs a cluster of several nodes": ("cluster join", "cluster drain", "cluster remove"),
    "It needs FUSE, an NBD client or Nova's image cache": ("mount", "edge export", "edge leave"),
    "It needs a token of a project from Keystone": ("GET /v2/glimpse/v1/peers",),
}
