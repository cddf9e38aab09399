"""Stage `degraded`: one slow, full or hung member harms no client, and the checks say so. Needs root.

Each scenario has its own cluster, in namespaces as in `run.py`. FAULT:leader and FAULT:follower give one member a fault
under mixed load and background work. `healthy` expects no warning. `outage` stops the writes of the whole registry.
`uploads:idle` and `uploads:busy` fill all links. `leadership:*` makes two members short of CPU while the leader has a
store fault. `conversion:DISK` keeps a sound disk busy with a conversion.

A name that ends in `:database` runs on MariaDB. There the member that has the leases takes the leader's place.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import prometheus
from degraded_cluster import Member, servers_in_balancer, shell, start_cluster
from degraded_faults import FAULTS, MIB, busy_host, limited_cpu, read_only_database, read_only_store, throttled
from degraded_load import Load, call, create_image, random_disk, try_each_kind_of_request
from degraded_work import SETTINGS, Work, expect_no_lost_event
from lab import Lab, until
from run import run_isolated

OTHER_SCENARIOS = ["healthy", "outage", "uploads:idle", "uploads:busy"]
OTHER_SCENARIOS += ["leadership:limited", "leadership:busy", "conversion:store", "conversion:registry"]
ON_RAFT = [f"{fault}:{role}" for fault in FAULTS for role in ("leader", "follower")] + OTHER_SCENARIOS
ON_DATABASE = [f"{name}:database" for name in [*FAULTS, *OTHER_SCENARIOS]]
# All of them would not fit into the hour that the job has.
DEFAULT_SCENARIOS = [*ON_RAFT, "store-read-only:database", "registry-read-only:database", "outage:database"]
# Requests that start within this time after a fault may fail.
GRACE_SECONDS = 30
MEASURED_SECONDS = 15
# The clients have recovered when this many requests in a row have succeeded.
SUCCESSES_IN_A_ROW = 100
MIN_THROUGHPUT = 0.8
UPLOADS, UPLOAD_BYTES, BUSY_PROCESSES = 30, 32 * MIB, 20
# The leadership is watched for this long, and must not change in the last part of that time.
WATCHED_SECONDS, SETTLED_SECONDS = 75, 40
# The disk is four times as fast as the slowest one that counts as sound.
CONVERTED_BYTES, DISK_BYTES_PER_SECOND = 384 * MIB, 16 * MIB


def wait_for_report(read: Callable[[], list[str]], pattern: str | None, what: str) -> None:
    """Waits until a line of a report matches `pattern`, or until the report is empty if that is None."""

    def matches() -> bool:
        lines = read()
        if any(re.search(pattern, line) for line in lines) if pattern else not lines:
            return True
        raise OSError(lines)

    until(what, matches, interval=2)


def alerts(member: Member, labels: str) -> list[str]:
    firing = prometheus.query(f'ALERTS{{alertstate="firing", instance="{member.address}:9295", {labels}}}')
    return [sample["metric"]["alertname"] for sample in firing]


def choose(members: list[Member], role: str) -> Member:
    # The member that starts first takes the leases.
    if role == "database":
        return members[0]
    return next(member for member in members if member.is_leader() == (role == "leader"))


def run_load(load: Load, has_recovered: Callable[[], bool] = lambda: False) -> float:
    """Lets the load run for the grace period and the measurement, or until `has_recovered` returns true.

    Returns the time at which the grace period ends.
    """
    start = time.monotonic() + GRACE_SECONDS
    while time.monotonic() < start + MEASURED_SECONDS:
        if has_recovered():
            return start
        time.sleep(0.5)
    assert load.between(start, time.monotonic()), "all clients hang"
    return start


def expect_no_failure(load: Load, start: float, name: str) -> None:
    late = load.between(start, time.monotonic())
    errors = [f"{it.started - start + GRACE_SECONDS:.0f} s: {it.error}" for it in late if it.error]
    failed = sum(bool(it.error) for it in load.results)
    print(f"{name}: {failed} of {len(load.results)} requests failed, {len(errors)} after the grace period", flush=True)
    assert not errors, errors[:5]


def expect_true_statements(members: list[Member]) -> dict[str, str]:
    """Waits until the overview of each member says what clients get, and returns that."""

    def agree() -> dict[str, str]:
        got = try_each_kind_of_request()
        for member in members:
            statement = member.statement()
            if {kind: outlook["state"] for kind, outlook in statement.items()} != got:
                raise OSError(f"{member.name} says {statement}, but clients got {got}")
        return got

    return until("the overview says what clients get", agree, interval=2)


def test_fault(lab: Lab, members: list[Member], name: str, role: str, is_full: bool) -> None:
    member = choose(members, role)
    healthy = [it for it in members if it is not member]
    other, work = healthy[0], Work(healthy)
    fault, load = FAULTS[name], Load(clients=3, pause=0.4)

    with fault.apply(member):
        working = ThreadPoolExecutor(1).submit(work.run, partial(alerts, member, fault.alert))
        applied = time.monotonic()

        # Until the alert fires, requests may succeed only because the fault has had no effect yet.
        def has_recovered() -> bool:
            return load.successes_in_a_row(applied) >= SUCCESSES_IN_A_ROW and bool(alerts(member, fault.alert))

        start = run_load(load) if is_full else run_load(load, has_recovered)
        load.stop()
        expect_no_failure(load, start, f"{name}:{role}")
        print(f"{name}:{role}: seconds until the work was done: {working.result()}", flush=True)
        expect_no_lost_event(load.created)
        assert len(servers_in_balancer(lab) - {member.name}) == 2, "a healthy member has left the load balancer"
        wait_for_report(partial(other.findings, "cluster"), f"{member.name} .*{fault.cause}", "doctor names the fault")
        wait_for_report(partial(alerts, member, fault.alert), ".", "an alert fires")
        expect_true_statements(healthy)

    for it in members:
        wait_for_report(partial(it.findings, "node cluster"), None, f"doctor finds nothing on {it.name}")
    for it in members:
        wait_for_report(partial(alerts, it, 'alertname=~"GlimpseNode.*"'), None, "the alert has cleared")
    until("all members are in the load balancer", lambda: len(servers_in_balancer(lab)) == 3)


def test_mirror_fault(members: list[Member], name: str) -> None:
    """With a database, a slow or nearly full disk is no fault, so only the clients and the overview are checked."""
    load = Load(clients=3, pause=0.4)
    with FAULTS[name].apply(members[0]):
        run_load(load)
        load.stop()
        got = expect_true_statements(members[1:])
    assert set(got.values()) == {"work"}, got


def test_outage(lab: Lab, members: list[Member], on_database: bool) -> None:
    def expect(witnesses: list[Member], *states: str) -> None:
        got = expect_true_statements(witnesses)
        assert (got["reads"], got["changes"], got["uploads"]) == states, got

    if on_database:
        with read_only_database(lab):
            expect(members, "work", "fail", "fail")
        expect(members, "work", "work", "work")
        lab.kill("database")
        expect(members, "fail", "fail", "fail")
    else:
        members[2].stop()
        expect(members[:2], "work", "work", "work")
        lab.kill(members[1].name)
        expect(members[:1], "fail", "fail", "fail")


def benchmark_fault(members: list[Member], name: str, role: str) -> None:
    load = Load(clients=8, pause=0)
    member = choose(members, role)
    with FAULTS[name].apply(member):
        with_fault = run_load(load)
    member.stop()
    without_member = run_load(load)
    load.stop()

    results = [load.between(start, start + MEASURED_SECONDS) for start in (with_fault, without_member)]
    degraded, stopped = (len(part) / MEASURED_SECONDS for part in results)
    print(f"{name}:{role}: {degraded:.0f} requests/s, {stopped:.0f} with the member stopped: {degraded / stopped:.2f}")
    errors = [it.error for part in results for it in part if it.error]
    assert not errors, errors[:5]
    assert degraded >= MIN_THROUGHPUT * stopped


def test_healthy(members: list[Member]) -> None:
    call("PUT", f"{create_image()}/file", random_disk(MIB))
    for member in members:
        wait_for_report(partial(member.findings, ""), None, f"doctor finds nothing on {member.name}")
        # The console shows the warnings of `status`.
        for command in ("check", "status"):
            warnings = member.glimpse(command)["warnings"]
            assert not warnings, (command, warnings)
    expect_true_statements(members)


def test_uploads(lab: Lab, members: list[Member], is_busy: bool) -> None:
    paths, data = [create_image() for _ in range(UPLOADS)], random_disk(UPLOAD_BYTES)
    written_before = sum(member.bytes_written() for member in members)
    for number in range(BUSY_PROCESSES if is_busy else 0):
        lab.spawn(f"busy-{number}", "timeout", "400", "sh", "-c", "while :; do :; done")

    with ThreadPoolExecutor(UPLOADS) as pool:
        uploads = [pool.submit(call, "PUT", f"{path}/file", data, 400) for path in paths]
    errors = [upload.exception() for upload in uploads if upload.exception()]
    assert not errors, errors[:3]

    # Each upload is written on two members, and a copy that starts again adds to that. The bytes on the links would not
    # show it, because they include TCP's retransmissions.
    written = sum(member.bytes_written() for member in members) - written_before
    print(f"uploads: {written / UPLOAD_BYTES:.3f} copies of {UPLOADS} images were written", flush=True)
    assert written == 2 * UPLOADS * UPLOAD_BYTES
    expect_true_statements(members)


def test_leadership(members: list[Member], short_of_cpu: Callable[[Member], AbstractContextManager[None]]) -> None:
    leader = choose(members, "leader")
    first, second = (it for it in members if it is not leader)
    load = Load(clients=3, pause=0.4)

    with short_of_cpu(first), short_of_cpu(second), read_only_store(leader):
        until("the leader reports its store", lambda: "store_writes" in leader.fault_kinds())
        # Each election begins a new term, even if its leader is replaced between two polls.
        began, first_term = time.monotonic(), leader.status()["registry"]["term"]
        term, changed = first_term, began
        while time.monotonic() < began + WATCHED_SECONDS:
            if (current := leader.status()["registry"]["term"]) != term:
                term, changed = current, time.monotonic()
            time.sleep(0.5)
        load.stop()
        expect_true_statements([leader])

    print(f"leadership: {term - first_term} elections, the last after {changed - began:.0f} s", flush=True)
    assert term - first_term <= len(members), "a member has handed over more than once"
    assert changed < began + WATCHED_SECONDS - SETTLED_SECONDS, "the leadership has not settled"
    assert any(not it.error for it in load.between(changed + 1, time.monotonic())), "no request has succeeded"


def test_conversion(lab: Lab, member: Member, disk: str) -> None:
    source = lab.directory / "source.qcow2"
    shell(f"""
        qemu-img create -q -f qcow2 {source} {CONVERTED_BYTES}
        qemu-io -c 'write -c -P 7 {MIB} {CONVERTED_BYTES - MIB}' {source}
    """)
    send = partial(call, host=member.address)
    path = json.loads(send("POST", "/v2/images", b'{"disk_format": "qcow2", "container_format": "bare"}'))["self"]
    send("PUT", f"{path}/stage", source.read_bytes())

    with throttled(disk, member, "bps", DISK_BYTES_PER_SECOND):
        send("POST", f"{path}/import", b'{"method": {"name": "glance-direct"}}')
        deadline = time.monotonic() + 300
        while (image := json.loads(send("GET", path, timeout=120)))["status"] == "importing":
            # The copy to a peer may fill the link.
            faults = member.fault_kinds() - {"network"}
            assert not faults, (faults, member.findings("node"))
            assert time.monotonic() < deadline, "the import does not end"
            time.sleep(0.5)
        expect_true_statements([member])
    assert (image["status"], image["size"]) == ("active", CONVERTED_BYTES), image


def settings_for(parts: list[str], lab: Lab) -> str:
    if parts[0] == "conversion":
        staging = lab.directory / f"$NAME-{parts[1]}/staging"
        return f'import = {{plugins = ["image_conversion"], staging_dir = "{staging}"}}\n'
    return SETTINGS if parts[0] in FAULTS and "benchmark" not in parts else ""


def run_inside(scenario: str, lab: Lab) -> None:
    if os.getpid() != 1:
        sys.exit("--inside is only for the script's own use")
    try:
        parts = scenario.split(":")
        on_database = "database" in parts
        members = start_cluster(lab, settings_for(parts, lab), on_database)
        match parts:
            case ["healthy", *_]:
                test_healthy(members)
            case ["outage", *_]:
                test_outage(lab, members, on_database)
            case ["uploads", cpus, *_]:
                test_uploads(lab, members, cpus == "busy")
            case ["leadership", cpus, *_]:
                test_leadership(members, busy_host if cpus == "busy" else limited_cpu)
            case ["conversion", disk, *_]:
                test_conversion(lab, choose(members, "leader"), disk)
            case [name, role, "benchmark"]:
                benchmark_fault(members, name, role)
            case [name, "database", *_] if name.startswith("registry"):
                test_mirror_fault(members, name)
            case [name, role, *mode]:
                test_fault(lab, members, name, role, mode == ["full"])
    except Exception:
        lab.print_logs()
        print(f"{scenario}: {traceback.format_exc()}", flush=True)
        # Do not wait for the threads of the load.
        os._exit(1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Faults: {', '.join(FAULTS)}")
    for option, meaning in (("--binary", "the glimpse binary"), ("--dir", "a directory for temporary files")):
        parser.add_argument(option, type=lambda path: Path(path).absolute(), required=True, help=meaning)
    parser.add_argument("--scenario", action="append", help="run those whose names begin so (can be repeated)")
    parser.add_argument("--backend", choices=["raft", "database"], help="run all scenarios of this backend")
    parser.add_argument("--full", action="store_true", help="keep the load on for longer, and use both backends")
    parser.add_argument("--benchmark", action="store_true", help="compare the throughput with that of two members")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        run_inside(options.scenario[0], Lab(options.dir, options.binary))
        return 0

    known = ON_RAFT + ON_DATABASE if options.full or options.scenario else DEFAULT_SCENARIOS
    if options.backend:
        known = ON_RAFT if options.backend == "raft" else ON_DATABASE
    selected = [name for name in known if name.startswith(tuple(options.scenario or [""]))]
    # The light load lets two clusters run side by side.
    paired = [name for name in selected if name.partition(":")[0] in FAULTS]
    alone = [name for name in selected if name not in paired]
    if options.benchmark:
        paired, alone = [], [f"{name}:benchmark" for name in paired if not name.endswith("database")]
    elif options.full:
        paired = [f"{name}:full" for name in paired]
    if not paired + alone:
        parser.error("no scenario has such a name")

    with tempfile.TemporaryDirectory(prefix="glimpse-degraded-", dir=options.dir) as options.dir:
        cleanup = ["sh", Path(__file__).with_name("degraded_cleanup.sh"), options.dir]
        with subprocess.Popen(cleanup, stdin=subprocess.PIPE, start_new_session=True), ThreadPoolExecutor(2) as pool:
            results = list(pool.map(partial(run_isolated, options=options), paired))
            results += [run_isolated(name, options) for name in alone]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
