"""Which recovery point --point and --at name. tests/nova/test_rollback_cases.py has the real services."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.servers.examples import DAY_S, MONDAY_S, backup, night
from zonegw.servers.adapters.gateway import DeletedPoint
from zonegw.servers.errors import ServerError
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_names import check_time, resolve_point

TIMES = st.integers(MONDAY_S, MONDAY_S + 200)


def test_only_the_root_disk_of_an_existing_point_names_it():
    backups = [*night(1), *night(0)]
    assert resolve_point(RestoreOptions("fra", point="root 0"), backups).at_s == MONDAY_S
    with pytest.raises(ServerError, match=r"only one volume.*--point root 0"):
        resolve_point(RestoreOptions("fra", point="data 0"), backups)
    with pytest.raises(ServerError, match="may be deleted"):
        resolve_point(RestoreOptions("fra", point="root 2"), backups)
    with pytest.raises(ServerError, match="leave --at out"):
        resolve_point(RestoreOptions("fra", point="root 0", at_s=MONDAY_S + DAY_S), backups)


@given(points=st.dictionaries(TIMES, st.booleans(), max_size=6), at_s=TIMES)
def test_deleting_points_never_makes_a_rollback_take_another_point_for_the_same_time(points, at_s):
    """`points` has, for each time, whether its point still exists."""
    existing = [backup(id=str(time), created_us=time * 10**6) for time in sorted(points, reverse=True) if points[time]]
    deleted = [DeletedPoint(str(time), time * 10**6) for time in points if not points[time]]
    meant = max((time for time in points if time <= at_s), default=None)
    lacks_seconds = at_s % 60 == 0 and meant != at_s and any(at_s < time < at_s + 60 for time in points if points[time])
    try:
        check_time(at_s, existing, deleted, is_strict=True)
    except ServerError:
        assert lacks_seconds or not points[meant]
    else:
        assert not lacks_seconds
        assert meant is None or points[meant]


def test_a_copy_takes_the_last_existing_point_unless_the_time_is_exactly_that_of_a_deleted_one():
    deleted = [DeletedPoint("day 1", (MONDAY_S + DAY_S) * 10**6)]
    check_time(MONDAY_S + DAY_S + 1, [backup(0)], deleted, is_strict=False)
    with pytest.raises(ServerError, match="--point day 0"):
        check_time(MONDAY_S + DAY_S, [backup(0)], deleted, is_strict=False)
