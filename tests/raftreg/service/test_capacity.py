"""Limits that follow the disk, and the forecast of when it is full."""

import subprocess
import sys
import tomllib

import pytest

from raftreg import config
from raftreg.config import GIB
from raftreg.service.capacity import defaults
from raftreg.service.capacity.forecast import SAMPLE_PERIOD_S, FreeSpaceForecast, Full
from raftreg.service.settings import ConfigError, to_toml

DAY_S = 86_400
PEER = {
    "name": "a", "raft": {"listen": "127.0.0.1:1", "peers": {"a": "127.0.0.1:1"}},
    "api": {"listen": "127.0.0.1:2", "peers": {"a": "https://127.0.0.1:2"}},
    "tls": {"ca": "a", "cert": "b", "key": "c"},
}  # fmt: skip


@pytest.mark.parametrize(
    ("disk_gib", "given", "soft_gib", "map_gib", "reader_s"),
    [
        (10, {}, 8, 64, 300),
        (240, {}, 80, 240, 3000),
        (1 << 30, {}, 256, 768, 9600),
        (240, {"db_soft_limit_bytes": 8 * GIB}, 8, 240, 300),
        (10, {"db_soft_limit_bytes": 80 * GIB}, 80, 160, 3000),
        (240, {"map_size_bytes": 64 * GIB, "snapshot_reader_max_s": 300.0}, 32, 64, 300),
    ],
)
def test_only_limits_that_are_not_set_follow_the_disk_also_after_the_file_is_rewritten(
    tmp_path, monkeypatch, disk_gib, given, soft_gib, map_gib, reader_s
):
    monkeypatch.setattr(defaults, "disk_bytes", lambda _directory: disk_gib * GIB)
    (tmp_path / config.FILE_NAME).write_text(to_toml(PEER | {"limits": given}))
    loaded = config.load(tmp_path)
    assert (loaded.limits.db_soft_limit_bytes, loaded.limits.map_size_bytes) == (soft_gib * GIB, map_gib * GIB)
    assert loaded.limits.snapshot_reader_max_s == reader_s
    assert tomllib.loads(config.render(loaded, tmp_path)).get("limits", {}) == given


@pytest.mark.parametrize("wrong", ["8G", -1, 0, True, 10**400])
def test_a_wrong_limit_is_the_only_mistake_that_is_named(tmp_path, wrong):
    (tmp_path / config.FILE_NAME).write_text(to_toml(PEER | {"limits": {"db_soft_limit_bytes": wrong}}))
    with pytest.raises(ConfigError, match="db_soft_limit_bytes") as raised:
        config.load(tmp_path)
    assert len(raised.value.problems) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
def test_a_process_with_few_addresses_counts_less_of_its_disk():
    code = f"import resource as r, {defaults.__name__} as d; r.setrlimit(r.RLIMIT_AS, (100 << 30,) * 2)\n"
    assert int(subprocess.check_output([sys.executable, "-c", code + "print(d._addressable(512 << 30))"])) == 16 * GIB


def forecast_after(seconds, room):
    now = 0
    forecast = FreeSpaceForecast(lambda: room(now), lambda: now)
    while now <= seconds:
        forecast.sample()
        now += SAMPLE_PERIOD_S
    return forecast.full()


def test_the_forecast_names_what_is_full_first_once_it_has_watched_for_long_enough():
    def room(now):
        return {"small": 10 * DAY_S - now, "fast": 50 * DAY_S - 10 * now, "shrinks": 1 + now}

    assert forecast_after(3600, room) == Full()
    assert forecast_after(2 * DAY_S, room) == Full("fast", 3 * DAY_S)
    assert forecast_after(0, lambda _now: {"disk": -1}) == Full("disk", 0)


def test_neither_a_daily_cycle_nor_the_growth_of_earlier_days_counts():
    assert forecast_after(2.3 * DAY_S, lambda now: {"disk": 9 * DAY_S - now % DAY_S - min(now, DAY_S)}) == Full()


def test_the_forecast_of_a_full_disk_ends_when_space_is_freed_and_not_at_the_next_sample():
    free = {"disk": 0}
    forecast = FreeSpaceForecast(free.copy)
    forecast.sample()
    assert forecast.full() == ("disk", 0)
    free["disk"] = 10**9
    assert forecast.full() == (None, None)
