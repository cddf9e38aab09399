"""Records and checks clusters that have lost a write which one member still has.

In `diverged`, the loss is not confirmed yet. In `diverged-confirmed`, it is.
"""

import shutil
import signal

import dataset
from nodes import cluster_node, poll, start_cluster, wait_until


def tenant_response(node):
    return node.request("GET", "/v2/images", user="alice")


def create_image(node):
    wait_until("a write is acknowledged", lambda: node.request("POST", "/v2/images", dataset.RAW).status == 201)


def record_diverged(sandbox):
    first, second, third = start_cluster(sandbox)
    create_image(second)
    # Like a snapshot of a machine, this copy is of a running node.
    data, copy = second.folder / "data", sandbox.root / "copy"
    second.process.send_signal(signal.SIGSTOP)
    shutil.copytree(data, copy, ignore=shutil.ignore_patterns("*.sock", "cache"))
    second.process.send_signal(signal.SIGCONT)

    # Only the third node can know of these writes once the second has returned to its copy. Its log shows that a write
    # was committed only together with a later one.
    first.kill()
    for _ in range(3):
        create_image(third)
    third.kill()
    second.kill()
    shutil.rmtree(data)
    copy.rename(data)
    second.spawn()
    create_image(first.start())

    third.spawn()
    wait_until("the registry has the finding", lambda: "restore --confirm" in str(tenant_response(first).body))
    third.kill()
    for node in (first, second):
        node.stop()
    sandbox.release.pack("diverged", "cluster")

    second.spawn()
    first.start().run_json("restore", "--confirm")
    for node in (first, second):
        node.stop()
    sandbox.release.pack("diverged-confirmed", "cluster")


def check_diverged(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    # The third node stays down, so that only the stored records can show the loss.
    first, second = cluster_node(sandbox, 1), cluster_node(sandbox, 2)
    second.spawn()
    create_image(first.start())
    status = first.run("cluster", "status", "--config", first.config, check=False).stdout
    results.expect("the members that are listed as diverged", 1, status.count("diverged"))

    if fixture == "diverged":
        results.expect("a tenant's request before the confirmation", 503, tenant_response(first).status)
        first.run_json("restore", "--confirm")
    results.expect("a tenant is served once confirmed", True, poll(lambda: tenant_response(first).status == 200))
