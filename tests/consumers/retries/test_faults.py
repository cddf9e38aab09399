"""A raw upload by Nova or Cinder becomes a whole image or no active image, whatever ends its first try.

After a 503, a 401 or a broken connection, these clients send the rest of their file as if it were all of it. Each test
causes one fault while eight uploads are paused, checks that the fault took effect, and ends it before the retries.
"""

import contextlib
import datetime
import http.client
import os

import requests
from cloud import run, until
from keystoneauth1.identity import v3
from servers import EDGE, haproxy_statistics
from uploads import MIB, SIZE, write_disk

# The default of `limits.concurrent_uploads_per_project`.
PROJECT_LIMIT = 32
BROKEN = {"ConnectionError"}


def assert_failed(outcomes, *positions):
    assert all(204 not in outcomes[position] for position in positions), outcomes


def is_refused(token):
    """Asks a node that has not seen the token."""
    return (
        requests.get("http://127.0.0.3:9292/v2/images", headers={"X-Auth-Token": token}, timeout=60).status_code == 401
    )


def issue_token(user, seconds):
    """Returns a token of an application credential, with which it expires."""
    keystone = user.account["auth_url"]
    expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=seconds)
    fields = {"application_credential": {"name": str(expiry), "expires_at": f"{expiry:%Y-%m-%dT%H:%M:%S}"}}
    created = user.session.post(f"{keystone}/users/{user.access.user_id}/application_credentials", json=fields)
    credential = created.json()["application_credential"]
    login = v3.ApplicationCredential(
        keystone, application_credential_id=credential["id"], application_credential_secret=credential["secret"]
    )
    return login.get_token(user.session)


def hold_upload_permit(stack, user):
    """Begins an upload to the first node, and leaves it unfinished until `stack` closes."""
    connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection("127.0.0.1", 9292)))
    headers = {"X-Auth-Token": user.access.auth_token, "Content-Type": "application/octet-stream"}
    headers |= {"Content-Length": SIZE, "X-OpenStack-Image-Size": SIZE}
    connection.request("PUT", f"/v2/images/{user.create('holds a permit')}/file", bytes(16 << 10), headers)


def test_concurrency_limit(site, start_uploads):
    uploads = start_uploads()
    with contextlib.ExitStack() as stack:
        for _ in range(PROJECT_LIMIT):
            hold_upload_permit(stack, site.user)
        until("the project is at its limit", lambda: len(uploads.saving()) == PROJECT_LIMIT)

        # The other uploads stay paused, so that no permit becomes free until these have reached the node.
        late = uploads.at("before")
        forwarded = int(haproxy_statistics(site.nodes[0])["stot"])
        for upload in uploads.at("before", "start"):
            upload.resume()
        until(
            "the late uploads are forwarded",
            lambda: int(haproxy_statistics(site.nodes[0])["stot"]) >= forwarded + len(late),
        )
        assert {site.user.show(upload.image)["status"] for upload in late} == {"queued"}

    outcomes = uploads.end_first_tries()
    uploads.check()
    assert all(outcome == {204} for outcome in outcomes.values()), "an upload did not wait for its turn"


def test_orderly_stop(site, start_uploads):
    uploads = start_uploads()
    site.send_requests_to(site.nodes[1:])
    site.nodes[0].process.terminate()
    assert site.nodes[0].process.wait(180) == 0
    assert_failed(uploads.end_first_tries(), "start", "middle", "end")
    site.start()
    uploads.check()


def test_killed_node(site, start_uploads):
    uploads = start_uploads()
    site.send_requests_to(site.nodes[1:])
    site.nodes[0].kill()
    assert_failed(uploads.end_first_tries(), "start", "middle", "end")
    site.start()
    uploads.check()


def test_all_nodes_killed(site, start_uploads):
    """HAProxy answers the uploads that have yet to begin, so no node learns of their first try."""
    uploads = start_uploads()
    for node in site.nodes:
        node.kill()
    assert_failed(uploads.end_first_tries(), "before", "start", "middle", "end")
    site.start()
    uploads.check()


def test_lost_quorum_or_database(site, start_uploads):
    uploads = start_uploads()
    for server in [site.database] if site.database else site.nodes[1:]:
        server.kill()

    # A node may hold back the response to a running upload until its registry returns.
    outcomes = uploads.end_first_tries(running_seconds=45)
    assert_failed(outcomes, "before", "start", "middle", "end")
    site.start()
    uploads.check()


def test_full_store(site, start_uploads):
    uploads = start_uploads()
    filler = site.store / "filler"
    try:
        with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(MIB))
        assert os.statvfs(site.store).f_bavail == 0
        outcomes = uploads.end_first_tries()
    finally:
        filler.unlink()

    # An upload that fails makes room, so the others may succeed.
    assert any(413 in outcome for outcome in outcomes.values()), outcomes
    site.start()
    uploads.check()


def test_failed_store(site, start_uploads):
    """An empty, read-only file system hides the stores, as if their disk had been unmounted."""
    uploads = start_uploads()
    run("mount", "-t", "tmpfs", "-o", "ro", "tmpfs", site.store)
    try:
        assert_failed(uploads.end_first_tries(), "before", "start", "middle", "end")
    finally:
        run("umount", site.store)
    site.start()
    uploads.check()


def test_expired_token(site, start_uploads):
    """A service token makes up for an expired token, so that one is revoked too. keystoneauth then gets a new one."""
    token = issue_token(site.user, seconds=20)
    uploads = start_uploads(token=token)
    until("the token is refused", lambda: is_refused(token))
    for service_token in {upload.service_token for upload in uploads.all}:
        headers = {"X-Auth-Token": service_token, "X-Subject-Token": service_token}
        requests.delete(f"{site.user.account['auth_url']}/auth/tokens", headers=headers, timeout=60)
        assert is_refused(service_token)

    # The first node still has the service tokens in its cache.
    site.send_requests_to(site.nodes[1:])

    # These go first, because only the first request that gets a 401 renews the service token and is repeated.
    for upload in uploads.at("before"):
        upload.resume()
        upload.wait_until(lambda upload=upload: upload.tries)
    assert_failed(uploads.end_first_tries(), "before")
    uploads.check()


def test_restarted_proxy(site, start_uploads):
    uploads = start_uploads()
    site.balancer.kill()
    assert all(outcome == BROKEN for outcome in uploads.end_first_tries().values())
    site.start()
    uploads.check()


def test_restarted_proxy_and_a_disk_that_repeats_its_start(site, start_uploads):
    """Every retry begins with the disk's partition table, so only the record of the first try can expose it."""
    uploads = start_uploads(disk=write_disk(site.work / "sparse.raw", repeats_start=True))
    site.balancer.kill()
    assert all(outcome == BROKEN for outcome in uploads.end_first_tries().values())
    site.start()
    uploads.check(can_repeat=())


def test_killed_edge(site, start_uploads):
    uploads = start_uploads(endpoint=EDGE)
    site.edge.kill()
    assert all(outcome == BROKEN for outcome in uploads.end_first_tries().values())
    site.start()
    uploads.check()


def test_restarted_proxy_behind_an_edge(site, start_uploads):
    uploads = start_uploads(endpoint=EDGE)
    site.balancer.kill()
    assert_failed(uploads.end_first_tries(), "before", "start", "middle", "end")
    site.start()
    uploads.check()
