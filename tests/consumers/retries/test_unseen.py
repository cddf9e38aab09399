"""The same uploads, if no node learns of their first try. Only the data can then show that its start is missing."""

import signal

from cloud import until
from servers import NGINX, haproxy_statistics
from uploads import POSITIONS


def assert_rest_was_refused(uploads):
    """Requires that the clients did send the rest of their file, so that the test has shown something."""
    for upload in uploads:
        offset, status = upload.tries[-1]
        assert len(upload.tries) > 1 and offset > 0 and status == 415, upload


def test_haproxy_without_servers(site, start_uploads):
    uploads = start_uploads()
    site.send_requests_to([])
    uploads.end_first_tries()
    uploads.check()
    assert_rest_was_refused(uploads.at("before"))


def test_node_that_hangs_and_is_killed(site, start_uploads):
    uploads = start_uploads()
    node, late = site.nodes[0], uploads.at("before")
    forwarded = int(haproxy_statistics(node)["stot"])
    node.process.send_signal(signal.SIGSTOP)
    try:
        for upload in late:
            upload.resume()
        until("the late uploads are forwarded", lambda: int(haproxy_statistics(node)["stot"]) >= forwarded + len(late))
        site.send_requests_to(site.nodes[1:])
    finally:
        node.kill()

    uploads.end_first_tries()
    site.start()
    uploads.check()


def test_undisturbed_nginx(site, start_uploads):
    uploads = start_uploads(endpoint=NGINX)
    assert uploads.end_first_tries() == {position: {204} for position in POSITIONS}
    uploads.check()


def test_restarted_nginx(site, start_uploads):
    uploads = start_uploads(endpoint=NGINX)
    site.nginx.kill()
    assert uploads.end_first_tries() == {position: {"ConnectionError"} for position in POSITIONS}
    site.start()
    uploads.check()
    assert_rest_was_refused(uploads.at("middle", "end"))


def test_all_nodes_killed_behind_nginx(site, start_uploads):
    uploads = start_uploads(endpoint=NGINX)
    for node in site.nodes:
        node.kill()
    assert uploads.end_first_tries() == {position: {502} for position in POSITIONS}

    # nginx would avoid the nodes for another ten seconds.
    site.nginx.kill()
    site.start()
    uploads.check()
