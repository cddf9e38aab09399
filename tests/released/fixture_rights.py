"""Records and checks `rights`: two edges whose file `RIGHTS` decides which new tokens get an image's record offline.

The upstream of the edge `open` hid no properties. That of the edge `protected` showed one only to some roles.
"""

import dataset
import ports
from dataset import DATA, IMAGE
from expectations import require_later_clock
from mock_http import serve
from nodes import Node, send
from queries import sha256
from results import StepError

TOKEN_ROLES = {
    "service": "admin service member reader",
    "recorded": "member reader billing",
    "same-roles": "member reader billing",
    "fewer-roles": "member reader",
}
# The tokens that get the record from each offline edge.
ALLOWED = {"open": ("recorded", "same-roles", "fewer-roles"), "protected": ("recorded", "same-roles")}
PROTECTIONS = "".join(
    f"[{pattern}]\ncreate = @\nread = {readers}\nupdate = @\ndelete = @\n"
    for pattern, readers in (("^price$", "admin,billing"), (".*", "@"))
)
PATH = IMAGE["shared"]


def respond_as_keystone(request):
    name = request.headers.get("X-Subject-Token", "service")
    named = {"id": name, "name": name, "domain": {"id": "default"}}
    roles = [{"name": role} for role in TOKEN_ROLES[name].split()]
    token = {"expires_at": "2200-01-01T00:00:00.000000Z", "user": named, "project": named, "roles": roles}
    return 201 if request.command == "POST" else 200, {"X-Subject-Token": name}, {"token": token}


def start_keystone(sandbox):
    """Starts a mock of Keystone, and returns the settings that use it."""
    url = sandbox.stack.enter_context(serve(respond_as_keystone))
    return {"AUTH__MODE": "keystone", "AUTH__KEYSTONE__AUTH_URL": url + "/v3", "AUTH__KEYSTONE__PASSWORD": "p"}


def get(node, path, token):
    return send(node.port, "GET", path, headers={"X-Auth-Token": token})


def record_edge(sandbox, name, keystone, **upstream_settings):
    upstream = Node(sandbox, "upstream", port=ports.UPSTREAM_PORT, **keystone, **upstream_settings).start()
    edge = Node(sandbox, f"rights/{name}", "edge.toml", **keystone).start()
    if get(edge, PATH + "/file", "recorded").body != DATA["shared"]:
        raise StepError(f"the edge {name} did not serve the image")
    record = get(edge, PATH, "recorded").body
    edge.wait_for("the roles are saved", lambda: b"billing" in (edge.folder / "data/edge/RIGHTS").read_bytes())
    edge.stop()
    upstream.stop()
    return record


def record_rights(sandbox):
    upstream = Node(sandbox, "upstream").start()
    dataset.add_image(upstream, "shared", "admin", visibility="public", price="7")
    upstream.stop()
    (upstream.folder / "protections.conf").write_text(PROTECTIONS)
    keystone = start_keystone(sandbox)
    records = {
        "open": record_edge(sandbox, "open", keystone),
        "protected": record_edge(sandbox, "protected", keystone, AUTH__PROPERTY_PROTECTION_FILE="protections.conf"),
    }
    sandbox.release.save("expected/rights.json", records)
    sandbox.release.pack("rights")


def check_rights(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    sandbox.unreachable_url(ports.UPSTREAM_PORT)
    keystone = start_keystone(sandbox)
    for name, record in sandbox.release.load("expected/rights.json").items():
        edge = Node(sandbox, f"rights/{name}", "edge.toml", **keystone)
        require_later_clock(edge)
        edge.start().wait_for("the edge reports that it is offline", lambda edge=edge: edge.metric("edge_offline"))
        for token in ALLOWED["open"]:
            expected = {"status": 200, "body": record} if token in ALLOWED[name] else {"status": 503}
            results.expect(f"the record on edge {name} for token {token}", expected, get(edge, PATH, token)._asdict())
        status, _, body = get(edge, PATH + "/file", "same-roles")
        results.expect(f"the data on edge {name}", sha256(DATA["shared"]), sha256(body) if status == 200 else status)
