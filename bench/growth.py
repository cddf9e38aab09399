"""Times commands and routes on a small and a ten times larger registry, and prints the worst growth first.

Usage: growth.py GLIMPSE [--images COUNT] [--rounds COUNT] [--registry TYPE]

The commands come from the binary's help and the routes from /openapi.json. growth_calls.py says how to call each, or
why it is left out. The script exits with 1 if a call is missing there, fails, or grows by more than its limit. It needs
Linux and MariaDB's programs. All servers listen on loopback and keep their files in TMPDIR.
"""

import argparse
import hashlib
import http.client
import json
import os
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from growth_calls import (
    API_COMMANDS,
    COMMANDS,
    CONSTANT,
    DATA,
    FORMATS,
    NAMESPACES,
    PROPERTY,
    ROUTES,
    UNTIMED,
    Call,
    Command,
    Route,
)
from rig.mariadb import SOCKET, install
from rig.web import Response, mock

SCALE = 10
# The allowed growth of a call whose job is the whole registry, and of any other call, where it only allows for noise.
WHOLE_LIMIT = 12.0
FLAT_LIMIT = 2.0
# Smaller figures are mostly noise, and count as these.
MIN_CPU_MS = 0.5
MIN_MEMORY_MIB = 8.0
TIMEOUT_SECONDS = 600
START_TIMEOUT_SECONDS = 30
MAX_IDLE_WAIT_SECONDS = 5
MAX_ERROR_LENGTH = 500

CATALOG = """
[images.{name}]
url = "{url}"
checksums = "SHA256SUMS"
os = "debian 13"
login = "debian"
disk_format = "raw"
properties = {{ architecture = "x86_64", hw_disk_bus = "scsi", replace_frequency = "never", os_purpose = "minimal" }}
"""

# Each port is used once. They are below those that Linux gives to outgoing connections, which could take one meanwhile.
PORTS = iter(range(random.randrange(10_000, 20_000), 32_768))

# No call may reach a cloud or a node that the user has configured.
ENVIRONMENT = {"PATH": os.environ.get("PATH", "") + ":/usr/sbin", "TMPDIR": tempfile.gettempdir()}


class CallError(Exception):
    """A command, a request or a server has failed. `code` is the exit code or the status."""

    def __init__(self, message: str, code: int | None = None) -> None:
        super().__init__(message)
        self.code = code


class Cost(NamedTuple):
    """What one call took. The server's CPU time includes the database's, and its memory is the rise of the node's."""

    client_ms: float
    server_ms: float
    client_mib: float
    server_mib: float


def free_port() -> int:
    for port in PORTS:
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise CallError("no port is free")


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
            deadline = time.monotonic() + START_TIMEOUT_SECONDS
            while server.poll() is None and time.monotonic() < deadline:
                with suppress(OSError, CallError):
                    check_ready()
                    break
                time.sleep(0.1)
            else:
                raise CallError(f"{words[0]} has not started: {log.read_text()[-MAX_ERROR_LENGTH:]}")
            yield server.pid
        finally:
            server.kill()


def request(port: int, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> bytes:
    """Sends bytes as they are, and any other body as JSON. Returns only the first line of an endless stream."""
    if body is None or isinstance(body, bytes):
        data, kind = body, "application/octet-stream"
    else:
        data = json.dumps(body).encode()
        kind = "application/openstack-images-v2.1-json-patch" if method == "PATCH" else "application/json"

    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, data, ({} if data is None else {"Content-Type": kind}) | (headers or {}))
        response = connection.getresponse()
        content = response.readline() if path.startswith("/v2/glimpse/v1/") else response.read()
    if response.status >= 400:
        raise CallError(f"status {response.status}: {content.decode(errors='replace')}", response.status)
    return content


def respond_as_mirror(request: Any) -> Response:
    """Serves a disk that depends on the directory in its path, and its checksum. It does not answer `/stalled`."""
    if request.path == "/stalled":
        request.rfile.read()
    directory, _, name = request.path.rpartition("/")
    content = DATA + directory.encode().ljust(512)
    if name == "SHA256SUMS":
        content = f"{hashlib.sha256(content).hexdigest()}  disk.raw\n".encode()
    return 200, {}, content


def cpu_ms(pid: int) -> float:
    # This is how Linux numbers the CPU clock of a process.
    return time.clock_gettime((~pid << 3) | 2) * 1000


def peak_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) / 1024


@dataclass
class Site:
    """A running node. `servers` are the process IDs of the node, its edge and its database."""

    binary: str
    folder: Path
    port: int
    servers: list[int]
    # The values of the placeholders that are the same in all rounds.
    names: dict[str, str]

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
        stored = self.add_image_with_data(DATA, name="stored")
        record = json.loads(request(self.port, "GET", f"/v2/images/{stored}"))
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.url}{record['file']}") as file:
            manifest = file.headers["ETag"].strip('"')
        self.names |= {"stored": stored, "prefix": stored[:8], "location": record["direct_url"], "manifest": manifest}

    def add_image_with_data(self, data: bytes, **fields: object) -> str:
        image = self.add_image(**fields)
        request(self.port, "PUT", f"/v2/images/{image}/file", data)
        return image

    def prepare_round(self, source: "Site", database: "Database") -> dict[str, str]:
        """Creates what the calls of one round use up, and returns the values of their placeholders."""
        label = uuid.uuid4().hex
        folder = self.folder / label
        folder.mkdir()
        (folder / "data").write_bytes(DATA)
        (folder / "namespace.json").write_text(json.dumps({"namespace": label, "properties": {"name": PROPERTY}}))
        for build in ("first", "second"):
            url = f"{self.names['mirror']}/{label}/{build}/disk.raw"
            (folder / f"{build}.toml").write_text(CATALOG.format(name=f"catalog-{label}", url=url))

        deleted = self.add_image_with_data(DATA)
        request(self.port, "DELETE", f"/v2/images/{deleted}")
        new, dumped = (source.add_image_with_data(os.urandom(len(DATA))) for _ in range(2))
        return self.names | {
            "round": label,
            "url": self.url,
            "source": source.url,
            "empty_database": database.create(),
            "data": str(folder / "data"),
            "size": str(len(DATA)),
            "deleted": deleted,
            "new": new,
            "dumped": dumped,
            "namespace": f"new-{label}",
            "token": label * 2,
            "member": label,
            "name": "name",
            "tag": "tag",
            "upload": "current",
            "store": "second",
        }

    def wait_until_idle(self) -> None:
        """Keeps the background work of one call, such as an import, out of the figures of the next."""
        deadline = time.monotonic() + MAX_IDLE_WAIT_SECONDS
        while time.monotonic() < deadline:
            before = sum(map(cpu_ms, self.servers))
            time.sleep(0.01)
            if sum(map(cpu_ms, self.servers)) - before < MIN_CPU_MS:
                return

    def measure(self, call: Call, names: dict[str, str]) -> Cost:
        """Makes one call. `names` are the values of its placeholders."""
        node = self.servers[0]
        # This resets the peak to the current size.
        Path(f"/proc/{node}/clear_refs").write_text("5")
        memory, cpu = peak_mib(node), sum(map(cpu_ms, self.servers))

        client_ms = client_mib = 0.0
        if isinstance(call, Route):
            self.send(call, names)
        elif call.name == "serve":
            client_ms, client_mib = self.start_restored_node(names)
        else:
            client_ms, client_mib = self.execute(call, names)
        self.wait_until_idle()
        return Cost(client_ms, sum(map(cpu_ms, self.servers)) - cpu, client_mib, peak_mib(node) - memory)

    def send(self, route: Route, names: dict[str, str]) -> None:
        values = names | {"id": names["stored"]} if route.is_stored else names
        body = route.body
        if isinstance(body, dict):
            body = json.loads(re.sub(r"\{(\w+)\}", lambda found: values[found[1]], json.dumps(body)))
        headers = {name: value.format(**values) for name, value in route.headers}
        try:
            content = request(self.port, route.method, (route.path + route.query).format(**values), body, headers)
        except CallError as error:
            if error.code != route.refusal:
                raise
        else:
            if route.id_name:
                names[route.id_name] = json.loads(content)["id"]

    def execute(self, command: Command, names: dict[str, str]) -> tuple[float, float]:
        """Returns the command's CPU time and peak memory. Linux reports no less than this script's own memory."""
        if "{snapshot}" in command.arguments:
            listed = run(self.binary, "cluster", "snapshot", "list", "--config", str(self.folder / "node.toml"))
            names["snapshot"] = listed.splitlines()[-1].split()[0]
        words = [self.binary, *(word.format(**names) for word in command.label.split())]
        if words[1] in API_COMMANDS:
            words += ["--endpoint", self.url]
        folder = self.folder / names["round"]
        config = self.folder / f"{command.config}.toml"
        if command.config == "new":
            config = folder / command.name / "node.toml"
            write_config(config)
        environment = ENVIRONMENT | {"GLIMPSE_CONFIG": str(config), "HOME": str(folder)}

        with (folder / "output").open("w+") as output:
            nothing = subprocess.DEVNULL
            process = subprocess.Popen(words, cwd=folder, env=environment, stdin=nothing, stdout=output, stderr=output)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            if process.returncode not in (0, command.refusal):
                output.seek(0)
                raise CallError(f"exit code {process.returncode}: {output.read(MAX_ERROR_LENGTH)}")
        return (usage.ru_utime + usage.ru_stime) * 1000, usage.ru_maxrss / 1024

    def start_restored_node(self, names: dict[str, str]) -> tuple[float, float]:
        """Returns the CPU time and peak memory with which the node that `restore` has made becomes ready."""
        config = self.folder / names["round"] / "restore" / "node.toml"
        _, admin_port = write_config(config)
        # A restored node is not ready while its store is missing.
        store = config.with_suffix("") / "images"
        store.mkdir(parents=True, exist_ok=True)
        (store / ".glimpse-store").touch()
        with running(self.binary, config, admin_port) as pid:
            return cpu_ms(pid), peak_mib(pid)


@dataclass
class Database:
    """A running MariaDB."""

    pid: int
    port: int
    client: list[str]

    def create(self) -> str:
        """Returns the URL of a new, empty database."""
        name = f"glance_{uuid.uuid4().hex}"
        run(*self.client, f"--execute=CREATE DATABASE {name}")
        return f"mysql://root@127.0.0.1:{self.port}/{name}"


@contextmanager
def mariadb(folder: Path) -> Iterator[Database]:
    folder.mkdir(parents=True)
    port, data = free_port(), folder / "data"
    words = install(data, "", "--auth-root-authentication-method=normal", environment=ENVIRONMENT)
    words += ["--bind-address=127.0.0.1", f"--port={port}"]
    words += ["--innodb-buffer-pool-size=1G", "--innodb-flush-log-at-trx-commit=2"]
    client = ["mariadb", "--no-defaults", f"--socket={data / SOCKET}", "--user=root"]
    with serving(words, folder / "log", lambda: run(*client, "--execute=SELECT 1")) as pid:
        yield Database(pid, port, client)


def write_config(path: Path, *settings: str) -> tuple[int, int]:
    """Writes the configuration of a node or an edge, and returns the ports of its API and its admin listener."""
    port, admin_port = free_port(), free_port()
    common = [
        f'node.data_dir = "{path.with_suffix("")}"',
        f'api.listen = "127.0.0.1:{port}"',
        f'admin.listen = "127.0.0.1:{admin_port}"',
        'cache.size = "256MiB"',
    ]
    path.parent.mkdir(exist_ok=True)
    path.write_text("\n".join([*common, *settings]) + "\n")
    return port, admin_port


def running(binary: str, config: Path, admin_port: int) -> AbstractContextManager[int]:
    words = [binary, "serve", "--config", str(config)]
    return serving(words, config.with_suffix(".log"), lambda: request(admin_port, "GET", "/ready"))


@contextmanager
def running_site(binary: str, folder: Path, mirror_port: int, database: Database | None = None) -> Iterator[Site]:
    """Runs a node and its edge. Without a database, the node has a replicated registry."""
    (folder / "snapshots").mkdir(parents=True)
    (folder / "key").write_text(uuid.uuid4().hex)
    settings = [
        'limits.user_storage_quota = "1TiB"',
        'workers.reaper.keep_deleted = "1d"',
        f'workers.snapshotter = {{ schedule = "@yearly", directory = "{folder}/snapshots" }}',
        "api.show_image_direct_url = true",
        f'api.temp_urls.key_files = ["{folder}/key"]',
        f'import.uri_filter = {{ allowed_hosts = ["127.0.0.1"], allowed_ports = [{mirror_port}] }}',
    ]
    names = {"mirror": f"http://127.0.0.1:{mirror_port}"}
    if database:
        names |= {"database": database.create(), "glance_config": str(folder / "glance-api.conf")}
        settings.append(f'registry = {{ type = "mysql", url = "{names["database"]}" }}')
        (folder / "glance-api.conf").write_text(f"[database]\nconnection = {names['database']}\n")
    settings.append('[[stores]]\nname = "web"\ntype = "http"')
    settings.append('[[stores]]\nname = "local"\ndefault = true')
    settings += [f'[[stores]]\nname = "{name}"\npath = "{folder}/{name}"' for name in ("second", "third")]
    port, admin_port = write_config(folder / "node.toml", *settings)
    if database:
        run(binary, "registry", "migrate", "--config", str(folder / "node.toml"))

    edge_port, edge_admin_port = write_config(folder / "edge.toml", f'edge.upstream = "http://127.0.0.1:{port}"')
    names["edge"] = f"http://127.0.0.1:{edge_port}"
    with (
        running(binary, folder / "node.toml", admin_port) as node,
        running(binary, folder / "edge.toml", edge_admin_port) as edge,
    ):
        yield Site(binary, folder, port, [node, edge, *([database.pid] if database else [])], names)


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


def measure_registry(registry: str, sites: list[Site], source: Site, database: Database, rounds: int) -> list[Row]:
    """Alternates between the sites, so that other load on the machine affects both."""
    calls = [call for call in (*ROUTES, *COMMANDS) if isinstance(call, Route) or registry in call.registries]
    rows = {call.label: Row(registry, call) for call in calls}
    for _ in range(rounds):
        for index, site in enumerate(sites):
            names = site.prepare_round(source, database)
            site.wait_until_idle()
            for call in calls:
                try:
                    rows[call.label].samples[index].append(site.measure(call, names))
                except CallError as error:
                    rows[call.label].error = " ".join(str(error).split())
    return list(rows.values())


def find_missing(known: list[str]) -> list[str]:
    """Returns the commands and routes that are neither called nor left out for a reason."""

    def shape(name: str) -> str:
        return re.sub(r"\{\w+\}", "{}", name)

    listed = [call.name for call in (*ROUTES, *COMMANDS)]
    listed += [name for names in (CONSTANT | UNTIMED).values() for name in names]
    shapes = set(map(shape, listed))
    return [name for name in known if shape(name) not in shapes]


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

    for title, reasons in (("Without an input that grows", CONSTANT), ("Not timed", UNTIMED)):
        print(f"\n{title} ({sum(map(len, reasons.values()))} of {len(known)} commands and routes):")
        for reason, names in reasons.items():
            print("- " + ", ".join(f"`{name}`" for name in names) + f": {reason}.")
    for name in find_missing(known):
        print(f"Missing from growth_calls.py: `{name}`")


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
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        database = stack.enter_context(mariadb(folder / "mariadb"))
        mirror = stack.enter_context(mock(respond_as_mirror))
        # The site from which each round copies new images.
        source = stack.enter_context(running_site(options.binary, folder / "source", mirror.server_port))
        known = list_commands(options.binary) + list_routes(source)

        for registry in [options.registry] if options.registry else ["replicated", "mysql"]:
            print(f"measuring {registry} with {options.images} and {options.images * SCALE} images", file=sys.stderr)
            with ExitStack() as servers:
                sites = []
                for images in (options.images, options.images * SCALE):
                    place = folder / f"{registry}-{images}"
                    # Sites do not share a server, because one's background work would count for the other.
                    own = servers.enter_context(mariadb(place / "mariadb")) if registry == "mysql" else None
                    sites.append(servers.enter_context(running_site(options.binary, place, mirror.server_port, own)))
                    sites[-1].fill(images)
                rows += measure_registry(registry, sites, source, database, options.rounds)

    print_report(rows, known)
    return int(bool(find_missing(known)) or any(row.error or row.growth() > row.limit() for row in rows))


if __name__ == "__main__":
    sys.exit(main())
