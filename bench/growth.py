"""Times commands and routes on a small and a ten times larger registry, and prints the worst growth first.

Usage: growth.py GLIMPSE [--images COUNT] [--rounds COUNT] [--registry TYPE]

The commands come from the binary's help and the routes from /openapi.json, so the report also names those that this
script cannot call. It exits with 1 if a call fails or grows by more than its limit. It needs Linux, and MariaDB's
programs for the registry type `mysql`. All servers listen on loopback and keep their files in TMPDIR.
"""

import argparse
import getpass
import http.client
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

SCALE = 10
# The allowed growth of a call whose job is the whole registry, and of any other call, where it only allows for noise.
WHOLE_LIMIT = 12.0
FLAT_LIMIT = 2.0
# Smaller figures are mostly noise, and count as these.
MIN_CPU_MS = 0.5
MIN_MEMORY_MIB = 8.0
TIMEOUT_SECONDS = 600

DATA = bytes(range(256)) * 256
FORMATS = {"disk_format": "raw", "container_format": "bare"}
PROPERTY = {"title": "Title", "type": "string"}
NAMESPACES = "/v2/metadefs/namespaces"
NAMESPACE = NAMESPACES + "/{namespace}"

# No call may reach a cloud or a node that the user has configured.
ENVIRONMENT = {"PATH": os.environ.get("PATH", "") + ":/usr/sbin", "TMPDIR": tempfile.gettempdir()}


class CallError(Exception):
    """A command, a request or a server has failed."""


class Cost(NamedTuple):
    """What one call took. The server's CPU time includes the database's, and its memory is the rise of the node's."""

    client_ms: float
    server_ms: float
    client_mib: float
    server_mib: float


@dataclass(frozen=True)
class Route:
    """A request. `{id}` is the image that the same round has created, unless `is_stored` selects the one with data."""

    method: str
    path: str
    body: object = None
    query: str = ""
    is_stored: bool = False
    is_whole: bool = False

    @property
    def name(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def label(self) -> str:
        return self.name + self.query


@dataclass(frozen=True)
class Command:
    """A run of the binary, in an empty directory that the commands of one round share."""

    name: str
    arguments: str = ""
    is_whole: bool = False
    registries: tuple[str, ...] = ("replicated", "mysql")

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


# A round makes these requests in order, and deletes what it has created.
ROUTES = [
    *(Route("GET", path) for path in ("/", "/versions", "/healthcheck", "/openapi.json", "/v2/info/usage")),
    *(Route("GET", f"/v2/info/{name}") for name in ("import", "stores", "stores/detail")),
    Route("GET", "/v2/images"),
    Route("GET", "/v2/images", query="?name=stored"),
    Route("GET", "/v2/images", query="?sort=name:asc"),
    Route("GET", "/v2/images", query="?tag=tag-1&property-1=value-1"),
    Route("GET", "/v2/deleted_images", query="?limit=1"),
    Route("GET", "/v2/tasks", query="?limit=1"),
    Route("POST", "/v2/images", {"id": "{id}", **FORMATS}),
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
API_COMMANDS = ("image", "cache", "task", "metadefs")
COMMANDS = [
    *(Command(name) for name in ("status", "check", "reload", "store list", "store check", "worker list", "hold list")),
    *(Command(f"worker {order}", "reaper") for order in ("show", "pause", "resume")),
    *(Command(name, is_whole=True) for name in ("usage", "image list", "image deleted", "task list", "cache list")),
    Command("image list", "stored"),
    Command("image create", "--name empty-{id}"),
    Command("image delete", "empty-{id}"),
    Command("image upload", "{data} --name new-{id} --disk-format raw"),
    Command("image download", "new-{id} download"),
    *(Command(f"image {verb}", "new-{id} --tag tag") for verb in ("set", "unset")),
    *(Command(f"image {verb}", "new-{id} {member}") for verb in ("share", "unshare")),
    *(Command(f"image {verb}", "new-{id}") for verb in ("show", "members", "deactivate", "reactivate", "publish")),
    *(Command(f"cache {verb}", "new-{id}") for verb in ("fetch", "pin", "unpin", "explain", "drop")),
    *(Command(f"image {verb}", "{stored}") for verb in ("hide", "unhide")),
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
    Command("cluster snapshot save", "snapshot", is_whole=True, registries=("replicated",)),
    Command("registry backup", "registry", is_whole=True),
    Command("registry compare", "registry this", is_whole=True),
    Command("registry check", is_whole=True),
    Command("registry stats", is_whole=True),
]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def run(*words: str) -> str:
    done = subprocess.run(words, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if done.returncode != 0:
        raise CallError(f"{' '.join(words)}: {done.stderr.strip()}")
    return done.stdout


@contextmanager
def serving(words: list[str], log: Path, check_ready: Callable[[], object]) -> Iterator[int]:
    """Runs a server, and yields its process ID once `check_ready` no longer fails."""
    with log.open("w") as output, subprocess.Popen(words, env=ENVIRONMENT, stdout=output, stderr=output) as server:
        try:
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while server.poll() is None and time.monotonic() < deadline:
                with suppress(OSError, CallError):
                    check_ready()
                    break
                time.sleep(0.1)
            else:
                raise CallError(f"{words[0]} has not started: {log.read_text()}")
            yield server.pid
        finally:
            server.kill()


def request(port: int, method: str, path: str, body: object = None) -> bytes:
    """Sends bytes as they are, and any other body as JSON."""
    if body is None or isinstance(body, bytes):
        data, kind = body, "application/octet-stream"
    else:
        data = json.dumps(body).encode()
        kind = "application/openstack-images-v2.1-json-patch" if method == "PATCH" else "application/json"

    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, data, {"Content-Type": kind} if data else {})
        response = connection.getresponse()
        content = response.read()
    if response.status >= 400:
        raise CallError(f"status {response.status}: {content.decode(errors='replace')}")
    return content


def cpu_ms(pid: int) -> float:
    # This is how Linux numbers the CPU clock of a process.
    return time.clock_gettime((~pid << 3) | 2) * 1000


def peak_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) / 1024


@dataclass
class Site:
    """A running node. `servers` are the process IDs of the node and of its database."""

    binary: str
    folder: Path
    port: int
    servers: list[int]
    stored_image: str = ""

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def add_image(self, **fields: object) -> str:
        return str(json.loads(request(self.port, "POST", "/v2/images", FORMATS | fields))["id"])

    def add_numbered_items(self, number: int) -> None:
        """Adds one image. Some numbers also add members, data, a task, a deletion or a namespace."""
        properties = {f"property-{index}": f"value-{number % 5}" for index in range(10)}
        image = self.add_image(name=f"image-{number}", owner=f"project-{number // 40}", tags=["tag-1"], **properties)
        path = f"/v2/images/{image}"
        if number % 3 == 0:
            request(self.port, "POST", f"{path}/members", {"member": "other"})
        if number % 5 == 0:
            request(self.port, "PUT", f"{path}/file", number.to_bytes(4096))
        if number % 10 == 0:
            request(self.port, "DELETE", path)
        if number % 20 == 1:
            request(self.port, "PUT", f"{path}/stage", number.to_bytes(4096))
            request(self.port, "POST", f"{path}/import", {"method": {"name": "glance-direct"}})
        if number % 50 == 0:
            definitions = {f"property-{index}": PROPERTY for index in range(10)}
            request(self.port, "POST", NAMESPACES, {"namespace": f"namespace-{number}", "properties": definitions})

    def fill(self, images: int) -> None:
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.add_numbered_items, range(images)))
        self.stored_image = self.add_image(name="stored")
        request(self.port, "PUT", f"/v2/images/{self.stored_image}/file", DATA)
        (self.folder / "data").write_bytes(DATA)

    def measure(self, call: Call, names: dict[str, str]) -> Cost:
        """Makes one call. `names` are the values of its placeholders."""
        node = self.servers[0]
        # This resets the peak to the current size.
        Path(f"/proc/{node}/clear_refs").write_text("5")
        memory, cpu = peak_mib(node), sum(map(cpu_ms, self.servers))

        client_ms = client_mib = 0.0
        if isinstance(call, Route):
            self.send(call, names | {"id": self.stored_image} if call.is_stored else names)
        else:
            client_ms, client_mib = self.execute(call, names)
        return Cost(client_ms, sum(map(cpu_ms, self.servers)) - cpu, client_mib, peak_mib(node) - memory)

    def send(self, route: Route, names: dict[str, str]) -> None:
        body = route.body
        if isinstance(body, dict):
            body = json.loads(re.sub(r"\{(\w+)\}", lambda found: names[found[1]], json.dumps(body)))
        request(self.port, route.method, route.path.format(**names) + route.query, body)

    def execute(self, command: Command, names: dict[str, str]) -> tuple[float, float]:
        """Returns the command's CPU time and peak memory. Linux reports no less than this script's own memory."""
        words = [self.binary, *(word.format(**names) for word in command.label.split())]
        if words[1] in API_COMMANDS:
            words += ["--endpoint", self.url]
        folder = self.folder / names["id"]
        folder.mkdir(exist_ok=True)
        environment = ENVIRONMENT | {"GLIMPSE_CONFIG": str(self.folder / "glimpse.toml"), "HOME": str(folder)}

        with (folder / "errors").open("w+") as errors:
            nothing = subprocess.DEVNULL
            process = subprocess.Popen(words, cwd=folder, env=environment, stdin=nothing, stdout=nothing, stderr=errors)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            if process.returncode != 0:
                errors.seek(0)
                raise CallError(f"exit code {process.returncode}: {errors.read()}")
        return (usage.ru_utime + usage.ru_stime) * 1000, usage.ru_maxrss / 1024


@contextmanager
def mariadb(folder: Path) -> Iterator[tuple[int, str]]:
    """Runs a server with an empty database, and yields the process ID and the database's URL."""
    port, unix_socket = free_port(), f"--socket={folder}/socket"
    common = ["--no-defaults", f"--user={getpass.getuser()}", f"--datadir={folder}/mariadb"]
    run("mariadb-install-db", *common, "--auth-root-authentication-method=normal", "--skip-test-db")

    words = ["mariadbd", *common, unix_socket, "--bind-address=127.0.0.1", f"--port={port}"]
    words += ["--innodb-buffer-pool-size=1G", "--innodb-flush-log-at-trx-commit=2"]
    create = ["mariadb", "--no-defaults", unix_socket, "--user=root", "--execute=CREATE DATABASE glance"]
    with serving(words, folder / "mariadb.log", lambda: run(*create)) as pid:
        yield pid, f"mysql://root@127.0.0.1:{port}/glance"


@contextmanager
def running_site(binary: str, registry: str) -> Iterator[Site]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        port, admin_port, config = free_port(), free_port(), folder / "glimpse.toml"
        settings = [
            f'node.data_dir = "{folder}/node"',
            f'api.listen = "127.0.0.1:{port}"',
            f'admin.listen = "127.0.0.1:{admin_port}"',
            'cache.size = "256MiB"',
            'limits.user_storage_quota = "1TiB"',
            'workers.reaper.keep_deleted = "1d"',
            f'registry.type = "{registry}"',
        ]
        databases = []
        if registry == "mysql":
            pid, url = stack.enter_context(mariadb(folder))
            databases.append(pid)
            settings.append(f'registry.url = "{url}"')
        config.write_text("\n".join(settings) + "\n")
        if databases:
            run(binary, "registry", "migrate", "--config", str(config))

        words = [binary, "serve", "--config", str(config)]
        node = stack.enter_context(serving(words, folder / "node.log", lambda: request(admin_port, "GET", "/ready")))
        yield Site(binary, folder, port, [node, *databases])


def list_commands(binary: str, group: tuple[str, ...] = ()) -> list[str]:
    """Returns the commands below `group`, or `group` itself if it has none."""
    section = run(binary, *group, "--help").partition("\nCommands:\n")[2].partition("\n\n")[0]
    names = [name for name in re.findall(r"^  (\S+)", section, re.MULTILINE) if name != "help"]
    return [command for name in names for command in list_commands(binary, (*group, name))] or [" ".join(group)]


def list_routes(site: Site) -> list[str]:
    paths = json.loads(request(site.port, "GET", "/openapi.json"))["paths"]
    return [
        f"{method.upper()} {path}" for path, methods in paths.items() for method in methods if method != "parameters"
    ]


@dataclass
class Row:
    """The costs of one call on one registry: the samples of the small site, and those of the large one."""

    registry: str
    call: Call
    samples: tuple[list[Cost], list[Cost]] = field(default_factory=lambda: ([], []))
    error: str = ""

    def medians(self) -> list[Cost]:
        return [Cost(*map(statistics.median, zip(*costs, strict=True))) for costs in self.samples]

    def growth(self) -> float:
        """Returns the growth of the figure that has grown most."""
        floors = Cost(MIN_CPU_MS, MIN_CPU_MS, MIN_MEMORY_MIB, MIN_MEMORY_MIB)
        figures = zip(*self.medians(), floors, strict=True)
        return float(max(max(large, floor) / max(small, floor) for small, large, floor in figures))

    def limit(self) -> float:
        return WHOLE_LIMIT if self.call.is_whole else FLAT_LIMIT


def measure_registry(registry: str, sites: list[Site], rounds: int) -> list[Row]:
    """Alternates between the sites, so that other load on the machine affects both."""
    commands = [command for command in COMMANDS if registry in command.registries]
    calls: list[Call] = [*ROUTES, *commands]
    rows = {call.label: Row(registry, call) for call in calls}
    for _ in range(rounds):
        for index, site in enumerate(sites):
            names = {"id": str(uuid.uuid4()), "stored": site.stored_image, "url": site.url}
            names |= {"data": str(site.folder / "data"), "namespace": f"new-{names['id']}"}
            names |= {"name": "name", "tag": "tag", "member": uuid.uuid4().hex}
            for call in calls:
                try:
                    rows[call.label].samples[index].append(site.measure(call, names))
                except CallError as error:
                    rows[call.label].error = " ".join(str(error).split())
    return list(rows.values())


def print_report(rows: list[Row], known: list[str]) -> None:
    print("| Call | Registry | Growth | Limit | Client ms | Server ms | Client MiB | Server MiB |")
    print("| --- | --- |" + " ---: |" * 6)
    measured = [row for row in rows if not row.error]
    for row in sorted(measured, key=lambda row: row.growth() / row.limit(), reverse=True):
        figures = " | ".join(f"{small:.1f} → {large:.1f}" for small, large in zip(*row.medians(), strict=True))
        print(f"| `{row.call.label}` | {row.registry} | {row.growth():.1f} | {row.limit():.0f} | {figures} |")

    print()
    for row in rows:
        if row.error:
            print(f"Failed on {row.registry}: `{row.call.label}`: {row.error}")

    covered = {row.call.name for row in measured}
    missing = [name for name in known if name not in covered]
    print(f"Not covered ({len(missing)} of {len(known)}): " + ", ".join(f"`{name}`" for name in missing))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath, help="the glimpse binary")
    parser.add_argument("--images", type=int, default=2000, help="images in the small registry (default: 2000)")
    parser.add_argument("--rounds", type=int, default=5, help="samples of each call (default: 5)")
    parser.add_argument("--registry", choices=("replicated", "mysql"), help="measure only this type")
    options = parser.parse_args()
    if options.images < 1 or options.rounds < 1:
        parser.error("--images and --rounds must be at least 1")

    rows: list[Row] = []
    for registry in [options.registry] if options.registry else ["replicated", "mysql"]:
        with running_site(options.binary, registry) as small, running_site(options.binary, registry) as large:
            print(f"measuring {registry} with {options.images} and {options.images * SCALE} images", file=sys.stderr)
            small.fill(options.images)
            large.fill(options.images * SCALE)
            rows += measure_registry(registry, [small, large], options.rounds)
            routes = list_routes(small)

    print_report(rows, list_commands(options.binary) + routes)
    return int(any(row.error or row.growth() > row.limit() for row in rows))


if __name__ == "__main__":
    sys.exit(main())
