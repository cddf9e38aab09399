"""Kolla-Ansible with a shared file store, without TLS."""

import pytest
import services
from kolla_cloud import REGISTERED, SHARED_FILES, Kolla
from round_trip import RoundTrip


class TestFileStore(RoundTrip):
    @pytest.fixture(scope="class")
    def kolla(self, cloud):
        services.register_glance()
        return Kolla(REGISTERED | SHARED_FILES)
