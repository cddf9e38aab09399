"""The recipes that create keys, in docs/certificates.md, docs/cluster.md and docs/daily.md."""

from machine import Lab, expect
from markdown import read_page
from nodes import CLUSTER, OWN_CERTIFICATES, install

CERTIFICATES = read_page("docs/certificates.md")
DAILY = read_page("docs/daily.md")


def repeat_recipes(lab: Lab) -> None:
    """An operator who runs a whole block again, as for a further node, keeps the keys that are in use."""
    machine = install(lab, "node-1")
    api = CERTIFICATES.block("Create the certificates")
    cluster = CLUSTER.block(OWN_CERTIFICATES)
    links = DAILY.block("Make a download link")
    checksums = "sha256sum api-ca.key api-ca.pem node-1/api.key ca.key ca.pem /etc/glimpse/temp-url.key"

    def follow_all(node: str) -> bytes:
        machine.follow(api, {"node-1": node})
        machine.follow(cluster)
        machine.follow(links, {"glimpse reload": "glimpse check"})
        return machine.run(checksums)

    expect(follow_all("node-1") == follow_all("node-2"), "the second run replaces no key")
    machine.run("openssl verify -x509_strict -CAfile api-ca.pem node-2/api.pem")
    machine.run("openssl verify -CAfile ca.pem node-2.pem")
