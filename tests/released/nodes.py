"""Starts Glimpse nodes, runs commands and sends requests."""

import contextlib
import http.client
import json
import os
import subprocess
from collections import namedtuple

import ports
from results import StepError
from rig.waiting import Failure, until
from sandbox import kill

# Only a failing run waits this long. The value allows for a debug build on a busy machine.
TIMEOUT_SECONDS = 180
ROLES = {"admin": "admin,member,reader", "alice": "member,reader", "bob": "member,reader", "carol": "member,reader"}
# With the defaults, a slow node sheds load, times out or loses its leader, and answers 503.
SLOW_MACHINE_SETTINGS = {
    "LIMITS__MAX_SCHEDULING_DELAY": "0s",
    "LIMITS__QUEUE_TIMEOUT": "60s",
    "REGISTRY__TIMEOUT": "60s",
    "CLUSTER__TIMEOUT": "60s",
    "EDGE__HEALTH_TIMEOUT": "60s",
}
CLUSTER_ELECTION_TICKS = "50"
# These admin routes name tenants' images, so even a GET needs the admin token.
NODE_TOKEN_PATHS = ("/workers", "/holds")
EDGE_TOKEN_PATHS = ("/status/all", "/boot-sets")

Response = namedtuple("Response", "status headers body")


def poll(probe, seconds=TIMEOUT_SECONDS):
    """Calls `probe` until it returns a true value, and returns that value, or None after the deadline."""
    try:
        return until("a condition", probe, seconds, ignore=(OSError, http.client.HTTPException))
    except Failure:
        return None


def wait_until(condition, probe):
    if not poll(probe):
        raise StepError(f"timed out after {TIMEOUT_SECONDS} s waiting until {condition}")


def send(port, method, path, body=None, headers=None):
    """Returns the Response to one request. A JSON body is decoded."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        data = response.read()
    is_json = response.headers.get("Content-Type", "").startswith("application/json") and data
    return Response(response.status, response.headers, json.loads(data) if is_json else data)


def is_inherited(variable):
    return not variable.startswith(("GLIMPSE_", "OS_", "AWS_", "XDG_")) and not variable.lower().endswith("_proxy")


class Node:
    """A node or an edge that runs in a folder of the sandbox. A keyword such as AUTH__MODE overrides that key."""

    def __init__(self, sandbox, folder, config="node.toml", port=None, **settings):
        self.sandbox = sandbox
        self.folder = sandbox.root / folder
        self.folder.mkdir(parents=True, exist_ok=True)
        self.config = str(sandbox.release.folder / "config" / config)
        self.port = ports.require_free(port) if port else sandbox.reserve_port()
        self.admin_port = sandbox.reserve_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.log = sandbox.root / f"{folder.replace('/', '-')}.log"
        self.process = None
        listeners = {"API__LISTEN": f"127.0.0.1:{self.port}", "ADMIN__LISTEN": f"127.0.0.1:{self.admin_port}"}
        self.env = {key: value for key, value in os.environ.items() if is_inherited(key)}
        self.env |= {f"GLIMPSE_{key}": value for key, value in (SLOW_MACHINE_SETTINGS | settings | listeners).items()}
        self.env |= {"HOME": str(sandbox.root / "home"), "AWS_EC2_METADATA_DISABLED": "true", "NO_COLOR": "1"}

    def run(self, *arguments, check=True):
        """Runs a glimpse command in the node's folder and environment."""
        arguments = [str(argument) for argument in arguments]
        command = " ".join(["glimpse", *arguments])
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "encoding": "utf-8"}
        process = self.sandbox.spawn(arguments, cwd=self.folder, env=self.env, **pipes)
        try:
            stdout, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise StepError(f"`{command}` did not exit within {TIMEOUT_SECONDS} s") from None
        if check and process.returncode:
            raise StepError(f"`{command}` exited with {process.returncode}: {stderr.strip() or stdout}")
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)

    def run_json(self, *arguments, check=True):
        """Runs a glimpse command with the node's configuration, and returns its JSON output."""
        return json.loads(self.run(*arguments, "--config", self.config, "--output", "json", check=check).stdout)

    def spawn(self):
        with open(self.log, "ab") as log:
            arguments = ["serve", "--config", self.config]
            self.process = self.sandbox.spawn(arguments, cwd=self.folder, env=self.env, stdout=log, stderr=log)
        return self

    def wait_for(self, condition, probe):
        """Like wait_until, but fails at once if the node exits."""

        def probe_running_node():
            if (code := self.process.poll()) is not None:
                last_line = self.log.read_text(errors="replace").strip().rpartition("\n")[2]
                raise StepError(f"node {self.folder.name} exited with {code}: {last_line}")
            return probe()

        wait_until(condition, probe_running_node)
        return self

    def wait_ready(self):
        return self.wait_for(f"node {self.folder.name} is ready", lambda: self.admin("/ready").status == 200)

    def start(self):
        return self.spawn().wait_ready()

    def stop(self):
        self.process.terminate()
        if code := self.process.wait(TIMEOUT_SECONDS):
            raise StepError(f"node {self.folder.name} exited with {code} after SIGTERM")

    def kill(self):
        kill(self.process)

    def admin(self, path, method="GET", with_token=False):
        with_token = with_token or method == "POST" or path.startswith(NODE_TOKEN_PATHS + EDGE_TOKEN_PATHS)
        token = next(self.folder.glob("*/ADMIN_TOKEN"), None) if with_token else None
        headers = {"Authorization": f"Bearer {token.read_text().strip()}"} if token else None
        return send(self.admin_port, method, path, headers=headers)

    def metric(self, series):
        """Returns the value of a series such as `name{label="value"}`, or None if the node does not report it."""
        samples = (line.rpartition(" ") for line in self.admin("/metrics").body.decode().splitlines())
        return next((float(value) for name, _, value in samples if name == series), None)

    def request(self, method, path, body=None, user="admin", headers=None):
        sent = {
            "X-Identity-Status": "Confirmed",
            "X-User-Id": f"user-{user}",
            "X-Project-Id": user,
            "X-Roles": ROLES[user],
        }
        if isinstance(body, dict | list):
            body = json.dumps(body, ensure_ascii=False).encode()
            subtype = "openstack-images-v2.1-json-patch" if method == "PATCH" else "json"
            sent["Content-Type"] = f"application/{subtype}"
        return send(self.port, method, path, body, sent | (headers or {}))

    def call(self, method, path, body=None, user="admin", headers=None):
        """Sends a request that must succeed, and returns the response body."""
        response = self.request(method, path, body, user, headers)
        if response.status >= 300:
            raise StepError(f"{method} {path} returned {response.status}: {str(response.body)[:300]}")
        return response.body


def cluster_node(sandbox, number, **settings):
    return Node(
        sandbox,
        f"cluster/node-{number}",
        "cluster.toml",
        NODE__NAME=f"node-{number}",
        CLUSTER__LISTEN=f"127.0.0.1:{ports.require_free(ports.CLUSTER_PORTS[number - 1])}",
        REGISTRY__ELECTION_TICKS=CLUSTER_ELECTION_TICKS,
        **settings,
    )


def start_cluster(sandbox, **settings):
    nodes = [cluster_node(sandbox, number, **settings).spawn() for number in (1, 2, 3)]
    return [node.wait_ready() for node in nodes]


def s3_store(endpoint):
    """Returns a value for the STORES setting with one S3 store."""
    s3 = f'endpoint = "{endpoint}", bucket = "images", access_key = "a", secret_key = "b"'
    return f'[{{name = "s3", type = "s3", s3 = {{{s3}}}}}]'
