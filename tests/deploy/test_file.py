"""Kolla-Ansible with a shared file store, without TLS."""

import pytest
import services
from kolla_cloud import REGISTERED, SHARED_FILES, Kolla
from round_trip import ALLOW_WEB_SERVER, RoundTrip

# Tempest counts Kolla's read-only HTTP store as a second store, and then needs two that it can write to.
SECOND_STORE = """
[DEFAULT]
enabled_backends = file:file, second:file, http:http, cinder:cinder
[second]
filesystem_store_datadir = /var/lib/glance/second
"""


class TestFileStore(RoundTrip):
    @pytest.fixture(scope="class")
    def kolla(self, cloud):
        services.register_glance()
        kolla = Kolla(REGISTERED | SHARED_FILES)
        kolla.override(SECOND_STORE + ALLOW_WEB_SERVER)
        return kolla
