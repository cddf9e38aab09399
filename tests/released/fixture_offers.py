"""Records and checks `offers`, an edge whose offers are only links, and `left`, one that has begun to leave Nova."""

from fixture_nova import ID, add_images, expect_entry, nova_host, upstream_node, wait_for_states
from nodes import poll
from nova_host import make_old
from results import StepError
from state_files import OTHER_BOOT_ID, current_boot_id


def record_offers(sandbox):
    """No program has looked at `offered`. A guest has read parts of `deleted`, which only a hold keeps."""
    upstream = upstream_node(sandbox).start()
    add_images(upstream, "offered", "deleted")
    host, view = nova_host(sandbox), sandbox.root / "nova/view"
    host.instances.mkdir(mode=0o755)
    view.mkdir()
    with host.mounted(view):
        wait_for_states(host.start(), offered="lazy", deleted="lazy")
        host.begin_boot(ID["deleted"])
        host.wait_for_hold(ID["deleted"])
        upstream.call("DELETE", f"/v2/images/{ID['deleted']}")
        wait_for_states(host, deleted="withdrawn")
        # A clean stop would remove the unused link.
        host.edge.kill()
    upstream.stop()

    if not host.entry(ID["offered"]).is_symlink() or list(host.own.glob(f"images/{ID['offered']}*")):
        raise StepError("the unused offer is not just a link")
    host.set_boot_id(OTHER_BOOT_ID)
    sandbox.release.pack("offers", "nova/instances", "nova/upstream", "nova/view")


def check_offers(results, sandbox, fixture):
    """The fixture has no data directory for the edge, so only the state file has the digests of the deleted image."""
    sandbox.release.unpack(fixture)
    host = nova_host(sandbox, EDGE__NOVA__COMPLETION_DELAY="0s")
    make_old(host.backing_file(ID["deleted"]))
    upstream_node(sandbox).start()
    host.start().read_chunks(ID["deleted"], [4])
    poll(lambda: host.has_file(ID["deleted"]))
    expect_entry(results, host, "deleted")

    # Nova could not open the link without the mount. An edge that did not know it as its own would leave it there.
    link = host.entry(ID["offered"])
    results.expect("the unused link is removed", True, poll(lambda: not link.is_symlink()))
    results.expect("the link to the mount point", sandbox.root / "nova/view", (host.own / "view").readlink())


def record_left(sandbox):
    """`edge leave` fails, because the upstream is down while an image in use is half-filled."""
    upstream = upstream_node(sandbox).start()
    add_images(upstream, "half")
    host = nova_host(sandbox)
    host.instances.mkdir(mode=0o755)
    with host.mounted():
        wait_for_states(host.start(), half="lazy")
        host.begin_boot(ID["half"])
        host.wait_for_hold(ID["half"])
        upstream.kill()
        done = host.edge.run("edge", "leave", "--timeout", 1, "--config", host.edge.config, check=False)
        host.edge.stop()
    if done.returncode != 1 or not (host.own / "left").exists():
        raise StepError(f"`edge leave` did not fail after its first step: {done.stderr}")

    add_images(upstream.start(), "seeded")
    upstream.stop()
    host.set_boot_id(OTHER_BOOT_ID)
    sandbox.release.pack("left", "nova")


def check_left(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    host = nova_host(sandbox)
    host.set_boot_id(current_boot_id())
    make_old(host.backing_file(ID["half"]))
    upstream_node(sandbox).start()

    # An edge that had not left would wait an hour before it completes the image, and would seed the other.
    host.start().read_chunks(ID["half"], [0])
    poll(lambda: host.has_file(ID["half"]) or host.has_file(ID["seeded"]))
    expect_entry(results, host, "half")
    results.expect("an image that a rule selects is not seeded", False, host.has_file(ID["seeded"]))

    host.edge.run_json("edge", "leave", "--undo")
    poll(lambda: host.has_file(ID["seeded"]))
    expect_entry(results, host, "seeded")
