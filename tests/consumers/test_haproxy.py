"""HAProxy in front of the nodes: links, health checks, and a node that stops under load."""

import collections
import concurrent.futures
import subprocess
import threading

from cloud import User, until

OCTETS = {"Content-Type": "application/octet-stream"}


def nodes_that_answer(user):
    return {user.call("GET", "/v2/images?limit=1", 200).headers["X-Served-By"] for _ in range(6)}


def test_links_name_the_balancer(cloud, alice):
    created = alice.call("POST", "/v2/images", 201, json={"name": "linked"})
    assert created.headers["Location"] == f"{cloud.endpoint}/v2/images/{created.json()['id']}"
    versions = alice.call("GET", "/", 300).json()["versions"]
    assert {link["href"] for version in versions for link in version["links"]} == {f"{cloud.endpoint}/v2/"}


def test_data_staged_on_one_node_is_imported_through_the_other(cloud, alice):
    image = alice.create("staged")
    # An iterator makes the request chunked.
    staged = alice.call("PUT", f"/v2/images/{image}/stage", 204, data=iter([cloud.raw.read_bytes()]), headers=OCTETS)
    imported = alice.call("POST", f"/v2/images/{image}/import", 202, json={"method": {"name": "glance-direct"}})
    assert staged.headers["X-Served-By"] != imported.headers["X-Served-By"]
    alice.wait_until_active(image)
    part = alice.call("GET", f"/v2/images/{image}/file", 206, headers={"Range": "bytes=1048000-2100000"})
    assert part.content == cloud.raw.read_bytes()[1048000:2100001]


def test_a_refused_upload_reaches_the_client_as_a_refusal(cloud, alice):
    image = alice.upload("complete")
    for _ in range(4):
        alice.call("PUT", f"/v2/images/{image}/file", 409, data=cloud.raw.read_bytes(), headers=OCTETS)


def test_the_disable_file_takes_a_node_out_of_service(cloud, alice):
    assert nodes_that_answer(alice) == {"node-1", "node-2"}
    disable_file = cloud.work / "node-1.disabled"
    disable_file.touch()
    try:
        until("only node-2 is in service", lambda: cloud.nodes_in_service() == {"node-2"})
        assert nodes_that_answer(alice) == {"node-2"}
    finally:
        disable_file.unlink()
        until("both nodes are in service", lambda: cloud.nodes_in_service() == {"node-1", "node-2"})


def test_no_request_fails_while_a_node_starts_and_stops(cloud, alice):
    image, data = alice.upload("under load"), cloud.raw.read_bytes()
    served, finished = collections.Counter(), threading.Event()

    def load():
        user = User(cloud, "alice")
        while not finished.is_set():
            created = user.create("under load")
            answer = user.call("GET", f"/v2/images/{image}/file", 200)
            assert answer.content == data
            served[answer.headers["X-Served-By"]] += 1
            user.call("DELETE", f"/v2/images/{created}", 204)
            user.show(image)

    with concurrent.futures.ThreadPoolExecutor() as pool, (cloud.work / "node-3.log").open("w") as log:
        clients = [pool.submit(load) for _ in range(3)]

        def wait_for_downloads(node):
            wanted = served[node] + 5
            until(
                "the node serves downloads", lambda: served[node] >= wanted or any(client.done() for client in clients)
            )

        node = subprocess.Popen([cloud.paths["node"], "serve", "--config", cloud.work / "node-3.toml"], stderr=log)
        try:
            wait_for_downloads("node-3")
            node.terminate()
            assert node.wait(60) == 0
            wait_for_downloads("node-1")
        finally:
            finished.set()
            node.kill()
            node.wait()
        for client in clients:
            client.result()
