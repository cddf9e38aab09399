"""Loads the reference with the harness of bench/, as an operator would.

    load.py --bench BINARY --venv REFERENCE_VENV --work FOLDER

A run has to end well and account for each byte; a byte that changed in the reference's store has to fail it.
"""

import argparse
import json
import os
import subprocess
import sys
import threading
import time

import servers

MIB = 1 << 20
# Little, since one process with one thread serves.
USUAL = ["--duration", "3s", "--rate", "3", "--timeout", "30s"]
# The machine that asked was the bottleneck: a busy one says that of itself.
BUSY = 4


def run(bench, service, *words):
    """The exit code of a run, what it said, and its outcome, if it came so far."""
    outcome = os.path.join(service.folder, "outcome.json")
    command = [bench, "run", *words, "--endpoint", service.url, "--token=", "--json", outcome]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, timeout=240)
    print(done.stdout)
    found = None
    if os.path.exists(outcome):
        with open(outcome) as file:
            found = json.load(file)
        os.remove(outcome)
    return done.returncode, done.stdout, found


def must(true, what):
    if not true:
        sys.exit(f"the load on the reference: {what}")


def ends_well(bench, service):
    """Whole downloads, ranges and uploads: each request succeeds, and the bytes are as many as were asked for."""
    for scenario, operation, size in [("upload-download", "download", 2 * MIB), ("ranges", "range", 64 << 10)]:
        code, _, found = run(bench, service, scenario, "--images", "2", "--size", "2MiB", *USUAL)
        must(code in (0, BUSY), f"{scenario} ends with {code}")
        requests = found["requests"]
        must(requests["succeeded"] == requests["due"] > 0, f"{scenario}: {found['failures']}")
        count = found["latencies"][f"{operation}.completion"]["count"]
        must(found["traffic"]["received_bytes"] == count * size > 0, f"{scenario}: {found['traffic']}")
        must(max(sample["in_flight"] for sample in found["samples"]) <= requests["due"], "more in flight than were due")


def spoil(folder, size):
    """Turns a bit in the midst of the first object that is whole."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        for name in os.listdir(folder):
            path = os.path.join(folder, name)
            if os.path.getsize(path) == size:
                with open(path, "r+b") as file:
                    file.seek(size // 2)
                    byte = file.read(1)[0]
                    file.seek(size // 2)
                    file.write(bytes([byte ^ 1]))
                return
        time.sleep(0.01)


def sees_a_wrong_byte(bench, service):
    # An image of another size than those before.
    spoiler = threading.Thread(target=spoil, args=(os.path.join(service.folder, "store1"), 3 * MIB))
    spoiler.start()
    code, said, _ = run(bench, service, "cache-full", "--images", "1", "--size", "3MiB", *USUAL)
    spoiler.join()
    must(code == 1 and "wrong bytes" in said, f"a wrong byte was not seen: {code}")


def main():
    options = argparse.ArgumentParser()
    options.add_argument("--bench", required=True)
    options.add_argument("--venv", required=True)
    options.add_argument("--work", required=True)
    options = options.parse_args()
    folder = os.path.join(os.path.abspath(options.work), "loaded")
    service = servers.reference(folder, os.path.abspath(options.venv), {}, anonymous=True)
    try:
        bench = os.path.abspath(options.bench)
        ends_well(bench, service)
        sees_a_wrong_byte(bench, service)
    finally:
        service.stop()


if __name__ == "__main__":
    main()
