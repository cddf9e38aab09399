"""The same steps without Glimpse in the host. A denial that shows here belongs in `audit.STOCK_DENIALS`."""

from upstream import FAST


def test_guest_on_novas_own_download(host):
    host.link.rate = FAST
    guest = host.boot(host.publish(mib=8))
    assert guest.has_downloaded
    guest.check_volume()
    guest.check_snapshot()
    guest.hard_reboot()
    guest.check_read()
