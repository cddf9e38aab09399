"""Checks the load harness's figures against the kernel's, on links between network namespaces. Needs root.

    network.py GLIMPSE HARNESS FOLDER

The node runs in the script's own network namespace, and each client in a further one. All of them end with the script.
"""

import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from rig import waiting
from rig.processes import spawn
from rig.web import request

LINK_MBIT = 100
RANGE_BYTES = 64 << 10
# Exit code 4 says that this machine was busy, which changes no count.
SUCCESS = (0, 4)

until = partial(waiting.until, interval=0.02)


def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)


def expect(condition, what):
    print(f"{'ok' if condition else 'FAILED'}: {what}", flush=True)
    if not condition:
        sys.exit(1)


def list_images():
    try:
        return json.loads(request("http://127.0.0.1:9292/v2/images"))["images"]
    except OSError:
        return None


class Client:
    """A machine with its own link to the node. With large frames, headers are less than 1 % of the traffic."""

    def __init__(self, number):
        self.name = f"client{number}"
        self.endpoint = f"http://10.0.{number}.1:9292"
        self.log = Path(f"{self.name}.log")
        sh(f"""
            ip netns add {self.name}
            ip link add {self.name} mtu 9000 type veth peer name eth0 mtu 9000 netns {self.name}
            ip address add 10.0.{number}.1/24 dev {self.name}
            ip link set {self.name} up
            ip -n {self.name} address add 10.0.{number}.2/24 dev eth0
            ip -n {self.name} link set eth0 up
        """)

    def start(self, harness, arguments):
        command = ["ip", "netns", "exec", self.name, harness, *arguments.split(), "--endpoint", self.endpoint]
        with self.log.open("w") as log:
            return subprocess.Popen([*command, "--json", f"{self.name}.json"], stdout=log, stderr=log)

    def finish(self, process):
        code = process.wait(300)
        print(self.log.read_text())
        expect(code in SUCCESS, f"{self.name} ends with {code}")
        return json.loads(Path(f"{self.name}.json").read_text())

    def received_bytes(self):
        (link,) = json.loads(subprocess.check_output(["ip", "-json", "-stats", "link", "show", self.name]))
        return link["stats64"]["tx"]["bytes"]


def the_ramp_finds_the_rate_of_a_link(harness):
    client = Client(0)
    sh(f"tc qdisc add dev {client.name} root tbf rate {LINK_MBIT}mbit burst 64kb latency 200ms")
    found = client.finish(client.start(harness, "ramp ranges --rate 100 --duration 5s --images 2 --size 4MiB"))

    capacity = LINK_MBIT * 1e6 / 8 / RANGE_BYTES
    highest = max(step["rate"] for step in found["ramp"] if step["problem"] is None)
    expect(abs(highest / capacity - 1) <= 0.10, f"{highest:.0f} requests per second held; the link has {capacity:.0f}")
    expect(found["requests"]["due"] / found["seconds"] == highest, "the other results are those of that step")


def merged_clients_match_the_byte_counters(harness):
    clients = [Client(number) for number in range(1, 5)]
    start = int(time.time()) + 8
    arguments = f"run ranges --rate 50 --duration 5s --images 1 --size 2MiB --start-at {start}"
    processes = [client.start(harness, arguments) for client in clients]

    # The results leave out the setup, so the counters are read after it.
    until("the setup", lambda: all("waiting" in client.log.read_text() for client in clients))
    before = sum(client.received_bytes() for client in clients)
    expect(time.time() < start, "the counters were read before the start")
    parts = [client.finish(process) for client, process in zip(clients, processes, strict=True)]
    counted = sum(client.received_bytes() for client in clients) - before
    expect(len({part["settings"]["seed"] for part in parts}) == 4, "each client has its own seed")

    files = [f"{client.name}.json" for client in clients]
    code = subprocess.run([harness, "merge", *files, "--json", "all.json", "--html", "all.html"]).returncode
    expect(code in SUCCESS, f"merge ends with {code}")
    merged = json.loads(Path("all.json").read_text())
    for name, reported in {
        "bytes": merged["traffic"]["received_bytes"],
        "throughput": merged["traffic"]["mib_per_second"] * merged["seconds"] * (1 << 20),
        "histogram": merged["latencies"]["range.completion"]["count"] * RANGE_BYTES,
        "last sample": merged["samples"][-1]["received_bytes"],
    }.items():
        expect(abs(reported / counted - 1) <= 0.03, f"{name}: {reported:.0f} bytes reported, {counted} counted")

    repeated = subprocess.run([harness, "merge", files[0], files[0]], capture_output=True, text=True)
    expect(repeated.returncode == 1 and "repeats a run" in repeated.stderr, "no run is counted twice")


def main():
    if os.getpid() != 1:
        isolate = "setpriv --pdeathsig KILL unshare --pid --kill-child --mount-proc --net".split()
        os.execvpe(isolate[0], [*isolate, sys.executable, "-B", *sys.argv], {"PATH": os.environ["PATH"]})

    glimpse, harness, folder = (Path(argument).absolute() for argument in sys.argv[1:])
    os.chdir(folder)
    sh("mount -t tmpfs tmpfs /run; ip link set lo up")
    Path("node.toml").write_text('api.listen = "0.0.0.0:9292"\nauth.allow_insecure = true\ncache.size = "64MiB"\n')
    Path("node.log").unlink(missing_ok=True)
    spawn([glimpse, "serve", "--config", "node.toml"], "node.log")
    until("the node", lambda: list_images() is not None)

    the_ramp_finds_the_rate_of_a_link(harness)
    merged_clients_match_the_byte_counters(harness)
    expect(list_images() == [], "no image is left")


if __name__ == "__main__":
    main()
