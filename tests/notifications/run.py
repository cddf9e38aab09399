"""Tests a node's notifications with a real RabbitMQ and oslo.messaging. Use the Python that has Glance.

Each scenario keeps its configurations and logs in a directory of its name below the work directory.
"""

import argparse
import contextlib
import logging
import os
import random
import signal
import sys
import time
import traceback
from pathlib import Path

sys.path.insert(1, str(Path(__file__).resolve().parents[1] / "differential"))

import brokers
import comparison
import kills
import refusals
from broker import Broker
from lab import Lab
from rig.waiting import Failure

SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (
        brokers.tls,
        brokers.client_certificate,
        brokers.wrong_password,
        brokers.first_broker_down,
        brokers.drivers,
        brokers.durable_queues,
        brokers.quorum_queues,
        brokers.existing_exchange,
        brokers.blocked_publisher,
        refusals.full_queue,
        refusals.oversized_events,
        refusals.rabbitmq_4,
        comparison.same_events,
        kills.kill_sqlite,
        kills.kill_cluster,
    )
}

# oslo.messaging retries forever, so each scenario has this limit.
SCENARIO_TIMEOUT_SECONDS = 600


def time_out(*_: object) -> None:
    raise Failure("the scenario did not end in time")


def print_tail(name: str, log: str) -> None:
    print(f"--- the end of the log of {name}", *(line[:400] for line in log.splitlines()[-40:]), sep="\n")


def run_scenario(name: str, options: argparse.Namespace, broker: Broker) -> bool:
    print(f"{name}: {SCENARIOS[name].__doc__}", flush=True)
    begun, passed = time.monotonic(), True
    with Lab(name, options, broker) as lab:
        signal.alarm(SCENARIO_TIMEOUT_SECONDS * options.scale)
        try:
            SCENARIOS[name](lab)
        except Exception:
            passed = False
            for node in lab.nodes:
                print_tail(node.name, node.log())
            print_tail("RabbitMQ", lab.broker.log.read_text(errors="replace"))
            traceback.print_exc(file=sys.stdout)
        signal.alarm(0)
    print(f"{name}: {'passed' if passed else 'FAILED'} in {time.monotonic() - begun:.0f} s", flush=True)
    return passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", type=Path, required=True, help="the glimpse binary")
    parser.add_argument("--work", type=Path, required=True, help="the work directory")
    parser.add_argument("--rabbitmq-4", type=Path, help="a conda environment with RabbitMQ 4, for that scenario")
    parser.add_argument("--only", action="append", choices=SCENARIOS, help="run only this scenario (can be repeated)")
    parser.add_argument("--seed", type=int, default=random.getrandbits(32), help="the seed of the kill scenarios")
    parser.add_argument("--scale", type=int, default=1, help="multiplies the changes and faults of the kill scenarios")
    options = parser.parse_args()
    options.node, options.work = options.node.resolve(), options.work.resolve()
    # A node refuses to start with a variable that it does not know.
    for name in [name for name in os.environ if name.startswith("GLIMPSE_")]:
        del os.environ[name]
    logging.basicConfig(level=logging.ERROR, stream=sys.stdout)
    signal.signal(signal.SIGALRM, time_out)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    names = options.only or [name for name in SCENARIOS if options.rabbitmq_4 or name != "rabbitmq-4"]
    if options.rabbitmq_4:
        options.rabbitmq_4 = options.rabbitmq_4.resolve()
    elif "rabbitmq-4" in names:
        parser.error("the scenario rabbitmq-4 needs --rabbitmq-4")
    with contextlib.closing(Broker(options.work / "broker", [*names, comparison.GLANCE_VHOST])) as broker:
        failed = [name for name in names if not run_scenario(name, options, broker)]
    for name in failed:
        arguments = f"--node {options.node} --work {options.work} --seed {options.seed} --scale {options.scale}"
        if options.rabbitmq_4:
            arguments += f" --rabbitmq-4 {options.rabbitmq_4}"
        print(f"FAILED. To repeat it: {sys.executable} {sys.argv[0]} {arguments} --only {name}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
