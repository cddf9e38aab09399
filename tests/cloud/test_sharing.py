"""Both compute hosts boot one new image at once, with sharing turned on as the Ansible role does it."""

from machines import EVENTLET, THREADING, until

HOSTS = (THREADING, EVENTLET)


def received_bytes():
    """Returns what the hosts have received from each other, and from the node."""
    statuses = [host.status() for host in HOSTS]
    from_peers = sum(status["site"]["received_bytes"] for status in statuses)
    return from_peers, sum(status["link"]["bytes"] for status in statuses)


def test_hosts_that_boot_one_image_share_its_chunks(admin):
    for host in HOSTS:
        host.configure(edge='sharing.listen = "0.0.0.0:9394"')
        # This waits until Nova counts the host as up, but disables the other one.
        admin.schedule_on(host)
    for host in HOSTS:
        admin.update_service(host, status="enabled")
    until("the hosts are in one group", lambda: all(host.status()["sharing"]["peers"] == 1 for host in HOSTS))

    image = admin.upload_guest("qcow2")
    for host in HOSTS:
        host.wait_for_state(image, "lazy")
    before = received_bytes()

    servers = {host: admin.create_server(image, host=host.name) for host in HOSTS}
    for host, server in servers.items():
        server.wait_for_boot(host)
        server.verify_disk(host)
        assert host.cache_entry(image).is_symlink()

    # Both guests have read the same chunks, so about half of the bytes should have come from the other host.
    from_peers, from_node = (after - earlier for after, earlier in zip(received_bytes(), before, strict=True))
    assert from_peers > from_node / 2, (from_peers, from_node)
