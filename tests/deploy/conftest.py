import hosts
import pytest
import services

pytest.register_assert_rewrite("clones", "kolla_cloud", "round_trip", "tenant")


@pytest.fixture(scope="session")
def cloud():
    hosts.build_glimpse_image()
    services.start_mariadb()
    services.start_keystone()
