"""Runs Prometheus and Alertmanager on shortened copies of the shipped files, and receives their notifications."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import yaml
from aiohttp import web

from chaos import config
from chaos.alerts.cluster import LEASE_SHORTENED_BY_S, OTHER_GATEWAY, MonitoredCluster
from chaos.alerts.timers import Timers, format_duration, parse_duration
from chaos.checker.notifications import Notification
from chaos.checkout import ROOT
from chaos.cluster.ports import split
from chaos.cluster.processes import Process, until
from chaos.cluster.programs import program
from chaos.cluster.readout import get
from chaos.cluster.state_file import ClusterError

PROMETHEUS_FILE = ROOT / "ops/deploy/prometheus/prometheus.yml"
RULES_FILE = ROOT / "ops/deploy/prometheus/rules.yml"
ALERTMANAGER_FILE = ROOT / "ops/deploy/alertmanager/alertmanager.yml"
PROGRAMS = ("prometheus", "alertmanager")
# Alertmanager's default.
_GROUP_WAIT = "30s"
# A notification lists all its alerts, with about a kilobyte for each.
_NOTIFICATION_BYTES_MAX = 64 << 20


@dataclass(frozen=True)
class Setup:
    """The files that are tested, and how much faster their timers run.

    `replayed_zones` further zones exist only for Prometheus: each is a target that repeats a real gateway's metrics.
    """

    rules: Path = RULES_FILE
    alertmanager: Path = ALERTMANAGER_FILE
    speedup: int = 20
    replayed_zones: int = 0


@dataclass(frozen=True)
class Alert:
    """An alert that is pending or firing in Prometheus."""

    name: str
    labels: str
    is_firing: bool


@dataclass(frozen=True)
class _Received:
    """A message of Alertmanager. `at` is its Unix time, and `active_at` that at which its first alert was pending."""

    message: dict[str, Any]
    at: float
    active_at: float | None


class Monitoring:
    """Prometheus, Alertmanager and a webhook for one incident, with their files in `directory`. Use `running`.

    Each incident needs its own, because an alert that was resolved in the last 15 minutes skips `group_wait`.
    """

    def __init__(self, cluster: MonitoredCluster, setup: Setup, directory: Path) -> None:
        self._cluster = cluster
        self._setup = setup
        self._directory = directory
        self._prometheus = _load(PROMETHEUS_FILE)
        self._rules = _load(setup.rules)
        self._alertmanager = _load(setup.alertmanager)
        self.timers = Timers(setup.speedup, parse_duration(self._prometheus["global"]["scrape_interval"]))
        self._received: list[_Received] = []
        # When each alert last became pending, by its labels. Alertmanager reports only when it began to fire.
        self._active_at: dict[str, float] = {}
        self._shipped_for_s: dict[str, float] = {}
        self._replayed = b""

    @property
    def group_wait_max_s(self) -> float:
        """The longest shortened time for which Alertmanager holds back a new alert."""
        return self.timers.shorten(_longest_group_wait_s(self._alertmanager["route"]))

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run everything during the block, which begins when all targets are scraped."""
        application = web.Application(client_max_size=_NOTIFICATION_BYTES_MAX)
        application.add_routes([web.post("/", self._receive), web.get("/{zone}/metrics", self._replay)])
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=1)
        await runner.setup()
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, *split(self._address("webhook"))).start()
            self._http = await stack.enter_async_context(aiohttp.ClientSession(raise_for_status=True))
            if self._setup.replayed_zones:
                stack.callback(asyncio.create_task(self._record_gateway()).cancel)
            self._write_files()
            stack.callback(self._stop_programs)
            await self._start_programs()
            await until(self._scrapes_all_targets, config.RECOVERY_MAX_S, self.timers.scrape_s)
            yield

    async def alerts(self) -> set[Alert]:
        """Return the pending and firing alerts. Call it often, because it also notes when each became pending.

        Raises ClusterError if Prometheus can't evaluate a rule.
        """
        alerts = set()
        for group in (await self._request("rules"))["groups"]:
            for rule in group["rules"]:
                if rule.get("lastError"):
                    raise ClusterError(f"Prometheus can't evaluate {rule['name']}: {rule['lastError']}")
        for alert in (await self._request("alerts"))["alerts"]:
            labels = _identify(alert["labels"])
            self._active_at[labels] = datetime.fromisoformat(alert["activeAt"]).timestamp()
            alerts.add(Alert(alert["labels"]["alertname"], labels, alert["state"] == "firing"))
        return alerts

    def unresolved(self) -> set[str]:
        """Return the alerts whose last notification says that they fire."""
        statuses = {received.message["groupKey"]: received.message for received in self._received}
        return {_name(message) for message in statuses.values() if message["status"] == "firing"}

    def notifications(self, began: float) -> list[Notification]:
        """Return all notifications, with times that count from the Unix time `began`."""
        return [self._convert(received, began) for received in self._received]

    def _convert(self, received: _Received, began: float) -> Notification:
        message = received.message
        at_s = received.at - began
        firing = [alert["labels"] for alert in message["alerts"] if alert["status"] == "firing"]
        resolved = [alert["labels"] for alert in message["alerts"] if alert["status"] != "firing"]
        name = _name(message)
        shipped_s = None
        if received.active_at is not None:
            shipped_s = self.timers.shipped_delay_s(
                received.active_at - began, at_s, self._shipped_for_s.get(name, 0.0)
            )
            shipped_s += LEASE_SHORTENED_BY_S
        return Notification(
            at_s=at_s,
            alert=name,
            severity=message["commonLabels"].get("severity", "mixed"),
            receiver=message["receiver"],
            firing=sorted(map(_identify, firing)),
            resolved=sorted(map(_identify, resolved)),
            zones=sorted({labels["zone"] for labels in firing if "zone" in labels}),
            shipped_s=shipped_s,
        )

    async def _receive(self, request: web.Request) -> web.Response:
        message = await request.json()
        firing = [_identify(alert["labels"]) for alert in message["alerts"] if alert["status"] == "firing"]
        active_at = min((self._active_at[labels] for labels in firing if labels in self._active_at), default=None)
        self._received.append(_Received(message, time.time(), active_at))
        return web.Response()

    async def _replay(self, request: web.Request) -> web.Response:
        """Serve the recorded metrics as those of the replayed zone in the request's path."""
        own_name = f'zonegw_zone{{name="{request.match_info["zone"]}"}}'.encode()
        body = re.sub(rb"zonegw_zone\{.*?}", own_name, self._replayed, count=1)
        return web.Response(body=body, content_type="text/plain")

    async def _record_gateway(self) -> None:
        """Copy the metrics of the healthy zone's gateway for the replayed zones, each second until cancelled."""
        address = self._address(f"monitoring-{OTHER_GATEWAY}")
        while True:
            metrics = await asyncio.to_thread(get, address, "/metrics", None)
            self._replayed = metrics or self._replayed
            await asyncio.sleep(1)

    async def _request(self, path: str, **parameters: str) -> Any:
        try:
            async with self._http.get(
                f"http://{self._address('prometheus')}/api/v1/{path}", params=parameters
            ) as reply:
                return (await reply.json())["data"]
        except aiohttp.ClientError as error:
            raise ClusterError(f"Prometheus does not respond: {error}") from error

    async def _scrapes_all_targets(self) -> bool:
        count = len(self._cluster.servers) + self._setup.replayed_zones
        return bool((await self._request("query", query=f"count(up == 1) == {count}"))["result"])

    def _address(self, listener: str) -> str:
        return self._cluster.wiring.listen(listener)

    def _write_files(self) -> None:
        self._directory.mkdir(parents=True)
        files = {
            "prometheus.yml": self._adapt_prometheus(),
            "rules.yml": self._adapt_rules(),
            "alertmanager.yml": self._adapt_alertmanager(),
        }
        for name, document in files.items():
            (self._directory / name).write_text(yaml.safe_dump(document), encoding="utf-8")

    def _adapt_prometheus(self) -> dict[str, Any]:
        """Return the shipped prometheus.yml with the targets and Alertmanager of this run, and shorter intervals."""
        cluster = self._cluster
        addresses = cluster.links.addresses()
        peers = [addresses[cluster.scrape_link(peer)] for peer in cluster.peers]
        gateways = [
            {"targets": [addresses[cluster.scrape_link(name)]], "labels": {"zone": cluster.zone_of(name)}}
            for name in cluster.gateway_processes
        ]
        for number in range(self._setup.replayed_zones):
            zone = f"replayed-{number}"
            labels = {"zone": zone, "instance": zone, "__metrics_path__": f"/{zone}/metrics"}
            gateways.append({"targets": [self._address("webhook")], "labels": labels})
        targets = {"raftreg": [{"targets": peers}], "zonegw": gateways}
        jobs = [job | {"static_configs": targets[job["job_name"]]} for job in self._prometheus["scrape_configs"]]
        intervals = {
            "scrape_interval": format_duration(self.timers.scrape_s),
            "evaluation_interval": format_duration(self.timers.shorten(self.timers.shipped_interval_s)),
        }
        alerting = {"alertmanagers": [{"static_configs": [{"targets": [self._address("alertmanager")]}]}]}
        return self._prometheus | {"global": intervals, "scrape_configs": jobs, "alerting": alerting}

    def _adapt_rules(self) -> dict[str, Any]:
        groups = []
        for group in self._rules["groups"]:
            groups.append(group | {"rules": [self.timers.shorten_rule(rule) for rule in group["rules"]]})
            for rule in group["rules"]:
                if "alert" in rule:
                    self._shipped_for_s[rule["alert"]] = parse_duration(rule.get("for", "0s"))
        return {"groups": groups}

    def _adapt_alertmanager(self) -> dict[str, Any]:
        """Return Alertmanager's file with shorter timers. Each receiver notifies the webhook, and nothing else."""
        webhook = {"url": f"http://{self._address('webhook')}/", "send_resolved": True}
        names = [receiver["name"] for receiver in self._alertmanager["receivers"]]
        return self._alertmanager | {
            "route": self.timers.shorten_route({"group_wait": _GROUP_WAIT} | self._alertmanager["route"]),
            "receivers": [{"name": name, "webhook_configs": [webhook]} for name in names],
        }

    async def _start_programs(self) -> None:
        options = {
            "alertmanager": ["--storage.path=alerts", "--cluster.listen-address="],
            "prometheus": ["--storage.tsdb.path=tsdb"],
        }
        for name, own_options in options.items():
            address = self._address(name)
            command = [program(name) or name, f"--config.file={name}.yml", f"--web.listen-address={address}"]
            log = self._directory / f"{name}.log"
            process = Process(name, [*command, *own_options], log=log, cwd=self._directory)
            process.start()
            self._cluster.adopt([process])
            await asyncio.to_thread(process.wait_for, partial(_is_ready, address), config.RECOVERY_MAX_S)

    def _stop_programs(self) -> None:
        for name in self._cluster.processes.keys() & PROGRAMS:
            self._cluster.processes.pop(name).kill()


def _is_ready(address: str) -> bool:
    return get(address, "/-/ready", None) is not None


def _load(file: Path) -> dict[str, Any]:
    try:
        return dict(yaml.safe_load(file.read_text(encoding="utf-8")))
    except (OSError, TypeError, ValueError, yaml.YAMLError) as error:
        raise ClusterError(f"{file} can't be read: {error}") from error


def _longest_group_wait_s(route: Mapping[str, Any]) -> float:
    own_s = parse_duration(route.get("group_wait", _GROUP_WAIT))
    return max([own_s, *map(_longest_group_wait_s, route.get("routes", ()))])


def _identify(labels: Mapping[str, str]) -> str:
    return ",".join(f"{name}={value}" for name, value in sorted(labels.items()))


def _name(message: Mapping[str, Any]) -> str:
    """Return the name of a notification's alerts; several names if it has different alerts."""
    return " and ".join(sorted({alert["labels"]["alertname"] for alert in message["alerts"]}))
