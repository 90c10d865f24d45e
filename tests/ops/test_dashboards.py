"""The Grafana dashboards never show missing data as good news, and keep showing the bad news that they have."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.harness.grafana import Display, Panel, Results, display_tile, evaluate, threshold_colour
from tests.harness.prometheus import DASHBOARDS, metrics_in

pytestmark = pytest.mark.needs("prometheus")

GREY = "#808080"
UNKNOWN = [Display("unknown", GREY)]
DAY_S = 86_400
NOW_S = 60
PANELS = [(name, panel) for name, dashboard in DASHBOARDS.items() for panel in dashboard["panels"]]
TILES = {f"{name}/{panel['title']}": panel for name, panel in PANELS if panel["type"] == "stat"}
GRAPHS = {f"{name}/{panel['title']}": panel for name, panel in PANELS if panel["type"] == "timeseries"}
SHADINGS = {name: dashboard["annotations"]["list"][0]["expr"] for name, dashboard in DASHBOARDS.items()}
QUERIES = {target["expr"] for _, panel in PANELS for target in panel.get("targets", ())} | set(SHADINGS.values())

# The series of a healthy process whose values or labels matter. Each other metric of the dashboards is 0.
PEER = {
    "raftreg_has_leader": 1,
    "raftreg_is_voter": 1,
    "raftreg_voters": 3,
    'raftreg_servers{zone="ams",state="safe"}': 7,
    'raftreg_servers{zone="ams",state="behind"}': 0,
    'raftreg_servers{zone="ams",state="no_rule"}': 0,
    'raftreg_servers_without_copy{zone="ams"}': 0,
    'raftreg_servers_oldest_copy_seconds{zone="ams"}': 3600,
    'raftreg_zones{state="away"}': 0,
    'raftreg_images_lost{reason="no_copy"}': 0,
    'raftreg_images_lost{reason="zone_away"}': 0,
    'raftreg_ids_remaining{limit="int32"}': 0,
    'raftreg_http_requests_total{route="GET /registry/v1/images",status="503"}': 0,
    'raftreg_http_api_responses_total{class="5xx"}': 0,
    "raftreg_certificate_end_timestamp_seconds": NOW_S + 90 * DAY_S,
}
GATEWAY = {
    'zonegw_state{state="degraded"}': 0,
    'zonegw_state{state="catching-up"}': 0,
    "zonegw_staleness_seconds": 1,  # it grows at a gateway without a leader, too
    'zonegw_requests_total{route="GET /v2/images",status="503"}': 0,
    'zonegw_api_responses_total{class="5xx"}': 0,
    "zonegw_certificate_end_timestamp_seconds": NOW_S + 90 * DAY_S,
}
WITNESS = {"zonegw_group_voters": 3, "zonegw_certificate_end_timestamp_seconds": NOW_S + 90 * DAY_S}
ABSENT_IF_HEALTHY = {"raftreg_zone_away_since_timestamp_seconds", "zonegw_error", "zonegw_group_leads"}
DEGRADED = 'zonegw_state{state="degraded"}'

FROM_LEADER = {
    f"registry/{title}"
    for title in ("Safe", "Behind", "At risk", "Without a copy", "Oldest copy", "Zones unreachable", "Lost images")
}
FROM_ALL_PEERS = {"registry/Errors", "registry/Next certificate expiry"}
FROM_ALL_ZONES = {
    f"zones/{title}" for title in ("Zones degraded", "Pending writes", "Parked writes", "Copies lacking data")
}
FROM_ALL_GATEWAYS = {"zones/Next certificate expiry"}


def with_zeros(program: str, series: dict[str, int]) -> dict[str, float]:
    """Add a series of 0 for each other metric of `program` that the dashboards use."""
    others = metrics_in(" ".join(QUERIES)) - metrics_in(" ".join(series)) - ABSENT_IF_HEALTHY
    return {**{name: 0 for name in others if name.startswith(program)}, **series}


@dataclass
class Dashboards:
    """What the two dashboards display."""

    results: Results

    def tile(self, title: str) -> list[Display]:
        return display_tile(TILES[title], self.results)

    def unknown_tiles(self) -> set[str]:
        """Return the tiles that show nothing but a grey "unknown"."""
        return {title for title in TILES if self.tile(title) == UNKNOWN}

    def shaded(self) -> set[str]:
        """Return the dashboards whose graphs are marked as incomplete."""
        return {name for name, query in SHADINGS.items() if self.results[query]}

    def zeros(self, dashboard: str) -> set[tuple[str, str]]:
        """Return the graphs that draw a zero, each with its zone or "". The figures of one process are left out."""
        return {
            (title, sample.labels.get("zone", ""))
            for title, panel in GRAPHS.items()
            for target in panel["targets"]
            for sample in self.results[target["expr"]]
            if title.startswith(dashboard) and sample.value == 0 and "instance" not in sample.labels
        }


class Cloud:
    """The series that Prometheus has of a cloud, by instance. It begins healthy.

    Peer a leads b and c. Zone ams has the gateway g. In zone fra, gateway x leads the gateway y and the witness w.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._labels = {name: f'job="raftreg",instance="{name}"' for name in "abc"}
        self.series = {name: with_zeros("raftreg", {**PEER, "up": 1}) for name in "abc"}
        self.series["a"]["raftreg_is_leader"] = 1
        self.add_gateway("g", "ams", with_zeros("zonegw", GATEWAY))
        self.add_gateway("x", "fra", with_zeros("zonegw", {**GATEWAY, **WITNESS, "zonegw_group_leads": 1}))
        self.add_gateway("y", "fra", with_zeros("zonegw", {**GATEWAY, **WITNESS, "zonegw_group_leads": 0}))
        self.add_gateway("w", "fra", {**WITNESS})

    def add_gateway(self, name: str, zone: str, series: dict[str, float]) -> None:
        self._labels[name] = f'job="zonegw",instance="{name}",zone="{zone}"'
        self.series[name] = {**series, "up": 1}

    def set(self, instances: str, selector: str, value: float) -> None:
        for name in instances:
            self.series[name][selector] = value

    def stop(self, instances: str) -> None:
        """Make the scrapes fail, as a dead process or a partition does."""
        for name in instances:
            self.series[name] = {"up": 0}

    def remove(self, instances: str) -> None:
        """Remove targets, as service discovery does when a pod is gone."""
        for name in instances:
            del self.series[name]

    def lose_leader(self) -> None:
        self.set("abc", "raftreg_is_leader", 0)
        self.set("abc", "raftreg_has_leader", 0)

    def lose_quorum(self) -> None:
        self.lose_leader()
        self.stop("bc")

    def lose_group_quorum(self) -> None:
        self.stop("xw")

    def display(self, zone: str = ".*") -> Dashboards:
        scraped = {}
        for instance, series in self.series.items():
            for selector, value in series.items():
                name, _, labels = selector.removesuffix("}").partition("{")
                scraped[f"{name}{{{self._labels[instance]},{labels}}}"] = value
        return Dashboards(evaluate(QUERIES, scraped, self._directory, zone))


@pytest.fixture
def cloud(tmp_path: Path) -> Cloud:
    return Cloud(tmp_path)


def test_a_healthy_cloud_has_one_good_figure_on_each_tile_and_zeros_in_its_graphs(cloud: Cloud) -> None:
    shown = cloud.display()
    expected = {title: [Display("0", "green")] for title in TILES}
    for title in ("Behind", "At risk", "Without a copy"):
        expected[f"registry/{title}"] = [Display("0", "text")]
    for dashboard in DASHBOARDS:
        expected[f"{dashboard}/Next certificate expiry"] = [Display(str(90 * DAY_S), "green")]
    expected["registry/Safe"] = [Display("7", "green")]
    expected["registry/Oldest copy"] = [Display("3600", "text")]
    expected["registry/Leader"] = [Display("elected", "green")]
    expected["registry/Registry backup"] = [Display("recent", "green")]
    assert {title: shown.tile(title) for title in TILES} == expected
    assert shown.shaded() == set()
    assert shown.zeros("registry") >= {("registry/Servers that are not safe", ""), ("registry/Responses", "")}
    assert shown.zeros("zones") >= {("zones/Errors", ""), ("zones/Responses", ""), ("zones/Pending writes", "fra")}


OUTAGES: dict[str, tuple[Callable[[Cloud], None], set[str]]] = {
    "a single gateway is down": (lambda cloud: cloud.stop("g"), FROM_ALL_ZONES | FROM_ALL_GATEWAYS),
    "a group is partitioned": (lambda cloud: cloud.stop("xyw"), FROM_ALL_ZONES | FROM_ALL_GATEWAYS),
    "a group has no quorum": (Cloud.lose_group_quorum, FROM_ALL_ZONES | FROM_ALL_GATEWAYS),
    "a group has no leader": (lambda cloud: cloud.set("x", "zonegw_group_leads", 0), FROM_ALL_ZONES),
    "a group's follower is down": (lambda cloud: cloud.stop("y"), FROM_ALL_GATEWAYS),
    "a group's follower is no target": (lambda cloud: cloud.remove("y"), FROM_ALL_GATEWAYS | {"zones/Gateways down"}),
    "a queue's depth is NaN": (lambda cloud: cloud.set("g", "zonegw_queue_depth", math.nan), {"zones/Pending writes"}),
    "a follower is down": (lambda cloud: cloud.stop("b"), FROM_ALL_PEERS),
    "a follower is no target": (lambda cloud: cloud.remove("b"), FROM_ALL_PEERS | {"registry/Peers down"}),
    "the leader can't be scraped": (lambda cloud: cloud.stop("a"), FROM_ALL_PEERS | FROM_LEADER),
    "the registry has no leader": (Cloud.lose_leader, FROM_LEADER),
    "the registry has no quorum": (Cloud.lose_quorum, FROM_ALL_PEERS | FROM_LEADER),
    "images are only in an unreachable zone": (
        lambda cloud: cloud.set("abc", 'raftreg_images_lost{reason="zone_away"}', 2),
        {"registry/Lost images"},
    ),
    "all processes are down": (
        lambda cloud: cloud.stop("abcgxyw"),
        set(TILES) - {"registry/Peers down", "zones/Gateways down"},
    ),
    "there are no targets": (lambda cloud: cloud.remove("abcgxyw"), set(TILES)),
}


@pytest.mark.parametrize("outage", OUTAGES)
def test_exactly_the_tiles_that_lack_data_are_unknown(cloud: Cloud, outage: str) -> None:
    cause, unknown = OUTAGES[outage]
    cause(cloud)
    assert cloud.display().unknown_tiles() == unknown


def test_no_tile_is_green_if_all_figures_are_nan(cloud: Cloud) -> None:
    for series in cloud.series.values():
        series.update(dict.fromkeys(series.keys() - {"up", "raftreg_is_leader", "zonegw_group_leads"}, math.nan))
    assert cloud.display().unknown_tiles() == set(TILES) - {"registry/Peers down", "zones/Gateways down"}


def test_a_lost_zone_is_unknown_even_if_it_is_no_target(cloud: Cloud) -> None:
    cloud.remove("g")
    cloud.set("abc", 'raftreg_zone_away_since_timestamp_seconds{zone="ams"}', 1)
    assert cloud.display().unknown_tiles() == {title for title in TILES if title.startswith("zones")}


def test_a_dead_gateway_does_not_affect_the_dashboard_of_another_zone(cloud: Cloud) -> None:
    cloud.stop("g")
    shown = cloud.display(zone="fra")
    assert (shown.unknown_tiles(), shown.shaded()) == (set(), set())


def test_one_dead_gateway_among_1000_zones_hides_no_bad_news(cloud: Cloud) -> None:
    for number in range(998):
        is_bad = number < 5
        figures = {DEGRADED: is_bad, "zonegw_queue_depth": 300 * is_bad, "zonegw_parked": is_bad}
        cloud.add_gateway(f"g{number}", f"z{number}", {name: float(value) for name, value in figures.items()})
    cloud.set("x", "zonegw_images_lacking_data", 2)
    cloud.set("w", "zonegw_certificate_end_timestamp_seconds", 0)
    cloud.stop("g")
    shown = cloud.display()
    assert shown.tile("zones/Gateways down") == [Display("1", "red")]
    for title, text, colour in (
        ("Zones degraded", "5", "orange"),
        ("Pending writes", "1500", "orange"),
        ("Parked writes", "5", "orange"),
        ("Copies lacking data", "2", "red"),
        ("Next certificate expiry", f"-{NOW_S}", "red"),
    ):
        assert shown.tile(f"zones/{title}") == [Display(text, colour, "known"), Display("unknown", GREY, "rest")]


def test_a_sum_that_looks_harmless_is_unknown_while_a_zone_is_missing(cloud: Cloud) -> None:
    cloud.set("xy", "zonegw_queue_depth", 3)
    assert cloud.display().tile("zones/Pending writes") == [Display("3", "green")]
    cloud.stop("g")
    assert cloud.display().tile("zones/Pending writes") == UNKNOWN


BAD_NEWS = (
    ("Zones unreachable", 'raftreg_zones{state="away"}', 5, "red"),
    ("Lost images", 'raftreg_images_lost{reason="no_copy"}', 2, "red"),
    ("At risk", 'raftreg_servers{zone="ams",state="no_rule"}', 3, "red"),
    ("Without a copy", 'raftreg_servers_without_copy{zone="ams"}', 4, "orange"),
    ("Oldest copy", 'raftreg_servers_oldest_copy_seconds{zone="ams"}', 2 * DAY_S, "orange"),
)


def test_the_last_bad_news_stays_when_the_quorum_is_lost(cloud: Cloud) -> None:
    for _, selector, value, _ in BAD_NEWS:
        cloud.set("abc", selector, value)
    cloud.set("a", "raftreg_errors", 1)
    before = cloud.display()
    cloud.lose_quorum()
    after = cloud.display()
    for title, _, value, colour in BAD_NEWS:
        assert before.tile(f"registry/{title}") == [Display(str(value), colour)]
        last = Display(str(value), colour, "last known")
        assert after.tile(f"registry/{title}") == [last, Display("unknown", GREY, "now")]
    assert after.tile("registry/Errors") == [Display("1", "orange", "known"), Display("unknown", GREY, "rest")]
    assert after.tile("registry/Leader") == [Display("none", "red")]


def test_a_lagging_follower_and_a_deposed_leader_change_no_tile(cloud: Cloud) -> None:
    healthy = cloud.display()
    for _, selector, value, _ in BAD_NEWS:
        cloud.set("c", selector, value)
    cloud.set("b", "raftreg_is_leader", 1)
    shown = cloud.display()
    assert [shown.tile(title) for title in TILES] == [healthy.tile(title) for title in TILES]


def test_a_cloud_without_servers_is_not_unknown(cloud: Cloud) -> None:
    for name in "abc":
        cloud.series[name] = {key: value for key, value in cloud.series[name].items() if 'zone="ams"' not in key}
    shown = cloud.display()
    assert shown.unknown_tiles() == set()
    assert shown.tile("registry/Oldest copy") == [Display("no copies", "text")]


def test_graphs_draw_no_zero_from_a_registry_without_a_quorum(cloud: Cloud) -> None:
    cloud.lose_quorum()
    shown = cloud.display()
    assert (shown.zeros("registry"), shown.shaded()) == (set(), {"registry"})


@pytest.mark.parametrize(("down", "intact_zone"), [("g", "fra"), ("xw", "ams"), ("xyw", "ams")])
def test_graphs_draw_zeros_only_for_zones_that_they_can_see(cloud: Cloud, down: str, intact_zone: str) -> None:
    cloud.stop(down)
    shown = cloud.display()
    assert ({zone for _, zone in shown.zeros("zones")}, shown.shaded()) == ({intact_zone}, {"zones"})


@pytest.mark.parametrize("panel", TILES.values(), ids=TILES)
def test_a_tile_shows_the_present_value_and_is_neutral_without_one(panel: Panel) -> None:
    assert all(target["instant"] and not target["range"] for target in panel["targets"])
    assert threshold_colour(panel["fieldConfig"]["defaults"], None) in (GREY, "text")


def test_no_graph_fills_its_gaps_and_no_query_needs_a_recording_rule() -> None:
    assert {panel["type"] for _, panel in PANELS} == {"row", "stat", "timeseries"}
    for title, panel in GRAPHS.items():
        settings = panel["fieldConfig"]["defaults"]
        assert not settings.get("custom", {}).get("spanNulls"), title
        # Grafana draws a numeric `noValue` in place of each missing point.
        assert settings.get("noValue", "No data")[0].isalpha(), title
    assert [query for query in QUERIES if ":" in query] == []
