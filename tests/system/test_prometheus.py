"""A real Prometheus, set up as the guide says, on three peers, a single gateway and a group with a witness."""

from __future__ import annotations

import functools
import json
import re
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from chaos.cluster.processes import wait_until
from chaos.cluster.readout import get_json
from tests.harness.first_cluster import GATEWAYS, small_cluster
from tests.harness.guide import PAGES, START_MAX_S, Guide
from tests.harness.prometheus import DASHBOARDS, RECORDS, RULES, metrics_in, minutes

MONITOR, WITNESS = "10.0.0.7", "10.0.2.2"
AMS, FRA = GATEWAYS["ams"], GATEWAYS["fra"]
SCRAPE_S = 2
# They depend on the speed of this machine.
BY_LOAD = {"RegistryRequestsSlow", "GatewayRequestsSlow", "RegistryLeaderChanges"}
GROUP = '\\n[group]\\ndirectory = "group"\\nraft_listen = "0.0.0.0:9390"\\n'


class Prometheus:
    """The HTTP API of the running server."""

    def __init__(self, guide: Guide) -> None:
        self._address = f"{guide.address(MONITOR)}:9090"
        self._began = time.time()

    def ask(self, path: str, **parameters: object) -> Any:
        """Fails for a query that Prometheus refuses."""
        answers: list[Any] = []

        def has_answered() -> bool:
            answers.append(get_json(self._address, f"/api/v1/{path}?{urlencode(parameters)}", None))
            return answers[-1] is not None

        assert wait_until(has_answered, START_MAX_S, 0.2), f"no answer to {path} {parameters}"
        return answers[-1]["data"]

    def so_far(self, query: str) -> list[Any]:
        """The series that a graph of the query has."""
        return list(self.ask("query_range", query=query, start=self._began, end=time.time(), step=1)["result"])

    def panel(self, title: str) -> list[str]:
        """The present values of a dashboard's panel."""
        queries = queries_of_dashboards(title)
        return [series["value"][1] for query in queries for series in self.ask("query", query=query)["result"]]

    def alerts(self, *states: str) -> set[tuple[str, str]]:
        """Name and zone of the alerts in these states."""
        found = [alert["labels"] for alert in self.ask("alerts")["alerts"] if alert["state"] in states]
        return {(labels["alertname"], labels.get("zone", "")) for labels in found if labels["alertname"] not in BY_LOAD}

    def until_all_is_well(self) -> None:
        def is_well() -> bool:
            are_up = self.ask("query", query="count(min_over_time(up[5s]) == 1) == 6")["result"]
            return bool(are_up) and not self.alerts("pending", "firing")

        assert wait_until(is_well, START_MAX_S, 0.3), self.alerts("pending", "firing")


def found_group(guide: Guide) -> None:
    """Make the gateway of fra a group of one, and leave it stopped."""
    guide.sh("systemctl stop zonegw", on=FRA)
    guide.sh(f"printf '{GROUP}api_listen = \"0.0.0.0:9391\"\\n' >>/etc/zonegw/zonegw.toml", on=FRA)
    guide.sh(f"zonegw group init a --raft {FRA}:9390 --api {FRA}:9391", on=FRA)


def add_witness(guide: Guide) -> None:
    token = guide.sh(f"zonegw peer add w --raft {WITNESS}:9390 --witness --json | jq -r .token", on=FRA).strip()
    settings = f'data_dir = "/var/lib/zonegw"\\n[monitoring]\\nlisten = "0.0.0.0:9294"{GROUP}'
    guide.sh(f"printf '{settings}' >/etc/zonegw/zonegw.toml; zonegw join --witness {token}", on=WITNESS)
    guide.sh("systemctl start zonegw-witness", on=WITNESS)


def adapt_the_copies(guide: Guide) -> None:
    """The addresses of this run, the witness, and a second for each minute of a rule's `for` and ranges."""
    file = guide.path("/etc/prometheus/prometheus.yml", MONITOR)
    settings = yaml.safe_load(guide.real(file.read_text()))
    settings["global"] = {"scrape_interval": f"{SCRAPE_S}s", "evaluation_interval": "1s"}
    settings["scrape_configs"][1]["static_configs"][1]["targets"].append(guide.real(f"{WITNESS}:9294"))
    file.write_text(json.dumps(settings))
    rules = file.with_name("rules.yml")
    duration = r"(?<=for: )\d+[mhd]|(?<=\[)\d+[mhd](?=])"
    rules.write_text(re.sub(duration, lambda found: f"{minutes(found[0])}s", rules.read_text()))


def upload(guide: Guide, data: str, **fields: object) -> str:
    """A public image in ams, once fra knows it; returns the path of its data."""
    curl = 'curl -sf -H "X-Auth-Token: $TOKEN"'
    new = json.dumps({"disk_format": "raw", "container_format": "bare", **fields})
    path = guide.sh(f"{curl} {AMS}:9292/v2/images -d '{new}' | jq -r .self", on=AMS).strip()
    guide.sh(f"{curl} -X PUT -H 'Content-Type: application/octet-stream' -d {data} {AMS}:9292{path}/file", on=AMS)
    guide.until(f"{curl} {FRA}:9292{path} | grep -q '\"active\"'", on=FRA)
    return f"{path}/file"


def download(guide: Guide, path: str) -> str:
    return guide.sh(f'curl -s -o /dev/null -w "%{{http_code}}" -H "X-Auth-Token: $TOKEN" {FRA}:9292{path}', on=FRA)


def queries_of_dashboards(title: str | None = None) -> list[str]:
    """With Grafana's variables filled in."""
    panels = [panel for dashboard in DASHBOARDS.values() for panel in dashboard["panels"]]
    panels = [panel for panel in panels if title in (None, panel["title"])]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [query.replace("$__rate_interval", f"{5 * SCRAPE_S}s").replace("$zone", "(ams|fra)") for query in queries]


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.needs("curl", "jq", "prometheus")
def test_prometheus_fires_and_clears_alerts_and_answers_every_query_and_the_runbooks_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide, peers="abc")
        found_group(guide)
        guide.sh("raftreg rule set gold --tag gold --copies 2")
        guide.run("monitoring.md", "Open the monitoring ports", "Configure Prometheus")
        adapt_the_copies(guide)
        guide.run("monitoring.md", "Start Prometheus")
        prometheus = Prometheus(guide)
        upload(guide, "uncovered", image_type="backup", instance_uuid="db-1")
        assert wait_until(lambda: ("ServersAtRisk", "ams") in prometheus.alerts("firing"), START_MAX_S, 0.3)
        upload(guide, "covered", image_type="backup", instance_uuid="db-1", tags=["gold"])
        guide.until("raftreg server list")
        add_witness(guide)
        prometheus.until_all_is_well()
        assert prometheus.panel("Registry backup") == prometheus.panel("Zones degraded") == ["0"]
        assert download(guide, upload(guide, "first")) == "200"
        unfetched = upload(guide, "second")

        guide.run("monitoring.md", "Grafana", "Metrics")
        with monkeypatch.context() as patch:
            patch.setattr(guide, "sh", functools.cache(guide.sh))  # many runbooks begin with the same command
            guide.run("runbooks.md")
        for address in ("10.0.0.1:9592", f"{AMS}:9294", f"{FRA}:9294", f"{WITNESS}:9294"):
            guide.sh(f"curl -sf {address}/metrics | promtool check metrics")

        began = time.monotonic()
        for machine, name in (("10.0.0.2", "b"), ("10.0.0.3", "c")):
            guide.processes.pop((machine, f"raftreg@{name}")).kill()
            guide.sh(f"mkdir /var/backups/old; cp /var/lib/raftreg/{name}/store/data.* /var/backups/old", on=machine)
        expected = {("RegistryNoQuorum", ""), ("ZoneDegraded", "ams"), ("ZoneDegraded", "fra")}
        assert wait_until(lambda: expected <= prometheus.alerts("firing"), START_MAX_S, 0.3), prometheus.ask("alerts")
        fired = time.monotonic()
        print(f"after {fired - began:.1f} s these fire: {sorted(prometheus.alerts('firing'))}")
        for machine in (AMS, FRA, WITNESS):
            guide.until(f"curl -sf {machine}:9294/readyz")
        guide.sh("cd /var/lib/zonegw; file=$(grep -rlx second data); mv $file away", on=AMS)
        assert download(guide, unfetched) == "503"
        guide.sh("mv away $file", on=AMS)

        for machine, unit in (("10.0.0.2", "raftreg@b"), ("10.0.0.3", "raftreg@c")):
            guide.sh(f"systemctl start {unit}", on=machine)
        prometheus.until_all_is_well()
        print(f"{time.monotonic() - fired:.1f} s later no alert is left")

        rules = [rule for group in prometheus.ask("rules")["groups"] for rule in group["rules"]]
        names = [*RULES, *(rule["record"] for rule in RECORDS)]
        assert {rule["name"]: rule["health"] for rule in rules} == dict.fromkeys(names, "ok")
        # Prometheus also knows a metric that had no series in this run from its description.
        known = {*prometheus.ask("label/__name__/values"), *prometheus.ask("metadata")}
        pages = [(PAGES / page).read_text() for page in ("monitoring.md", "runbooks.md")]
        named = [name for page in pages for name in re.findall(r"`((?:raftreg|zonegw)_\w+)`", page)]
        expressions = [rule["expr"] for rule in (*RULES.values(), *RECORDS)]
        used = metrics_in(" ".join([*queries_of_dashboards(), *expressions, *named]))
        assert used - known == set()
        # The queries that mark a tile as unknown have a result only while data are missing.
        without_data = [query for query in queries_of_dashboards() if not query.startswith("NaN")]

        def all_have_data() -> bool:
            # A rate needs requests between two scrapes, and all earlier ones may have come before the same scrape.
            guide.sh(f'curl -s -H "X-Auth-Token: $TOKEN" {AMS}:9292/v2/images', on=AMS)
            without_data[:] = [query for query in without_data if not prometheus.so_far(query)]
            return not without_data

        assert wait_until(all_have_data, START_MAX_S, 0.3), without_data
        print(f"{len(queries_of_dashboards())} queries of dashboards have data; {len(used)} metrics are used")

        upload(guide, "third")
        for number, name in enumerate("abc", 1):
            guide.processes.pop((f"10.0.0.{number}", f"raftreg@{name}")).kill()
        for machine, name in (("10.0.0.2", "b"), ("10.0.0.3", "c")):
            guide.sh(f"cp /var/backups/old/* /var/lib/raftreg/{name}/store", on=machine)
            guide.sh(f"systemctl start raftreg@{name}", on=machine)

        def both_refuse_the_registry() -> bool:
            linked = prometheus.ask("query", query='min_over_time(zonegw_state{state="catching-up"}[8s]) == 1')
            firing = {zone for alert, zone in prometheus.alerts("firing") if alert == "ZoneDegraded"}
            return len(linked["result"]) == len(firing) == 2 and prometheus.panel("Zones degraded") == ["2"]

        assert wait_until(both_refuse_the_registry, START_MAX_S, 0.3), prometheus.ask("alerts")
