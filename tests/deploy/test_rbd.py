"""Kolla-Ansible with Ceph, backend TLS from a private CA, and the role's rolling upgrade."""

import re

import pytest
import services
from build import write
from kolla_cloud import CONFIG, REGISTERED, SHARED_FILES, Kolla
from round_trip import ALLOW_WEB_SERVER, RoundTrip

SETTINGS = {
    "glance_backend_ceph": True,
    # Tempest needs a second store that it can write to. Ceph is the default one.
    "glance_backend_file": True,
    "ceph_glance_user": "image",
    "glance_enable_rolling_upgrade": True,
    "kolla_enable_tls_backend": True,
    "kolla_copy_ca_into_containers": True,
    "haproxy_backend_cacert": "root.crt",
}


def prepare_ceph():
    ceph = services.start_ceph()
    write(CONFIG / "config/glance/ceph.conf", re.sub("keyring.*", "", (ceph / "client.conf").read_text()))
    write(CONFIG / "config/glance/ceph.client.image.keyring", (ceph / "client.image.keyring").read_text())


class TestCephAndTls(RoundTrip):
    @pytest.fixture(scope="class")
    def kolla(self, cloud):
        services.register_glance()
        prepare_ceph()
        kolla = Kolla(REGISTERED | SHARED_FILES | SETTINGS)
        kolla.override(ALLOW_WEB_SERVER)
        services.issue_certificate(CONFIG / "certificates", kolla.hosts)
        return kolla
