"""The bound on Cinder's downloads, with volumes that are too large or too slow for tests/nova."""

from types import SimpleNamespace

import pytest

from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.restore.downloads import DownloadLimit, may_start, peak_gib

MARK = {"zonegw_restoring": "backup"}


def test_a_volume_above_the_limit_goes_alone():
    assert may_start(500, 0, 100)
    assert not may_start(500, 1, 100)
    assert not may_start(1, 500, 100)
    assert may_start(60, 40, 100)
    assert [peak_gib(sizes, 100) for sizes in ([10, 20], [50, 50, 50], [500, 50])] == [30, 100, 500]


@pytest.mark.parametrize(
    ("user", "metadata", "timeout_s", "waits"),
    [("me", MARK, 3600, True), ("me", MARK, 0, False), ("tenant", MARK, 3600, False), ("me", {}, 3600, False)],
)
def test_only_this_user_s_restores_delay_a_volume_and_only_until_the_timeout(user, metadata, timeout_s, waits):
    lists = [
        [
            CinderVolume(
                "earlier", "downloading", 100, user_id=user, metadata=metadata, created_at="1970-01-01T00:00:00"
            )
        ],
        [],
    ]
    cloud = SimpleNamespace(
        user="me", cinder=SimpleNamespace(now_s=lambda: 1, list_incomplete_volumes=lambda: lists.pop(0))
    )
    with DownloadLimit(cloud, 100, timeout_s).admitting(1):
        assert (lists == []) == waits
