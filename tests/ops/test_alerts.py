"""Each shipped alert fires and stays silent as it should, by `promtool test rules`, and has a runbook."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from raftreg.cli import main as raftreg_cli
from raftreg.console import page as console_page
from raftreg.state.servers.report import STATES
from tests.harness.guide import DEPLOY, PAGES, blocks_of
from tests.harness.prometheus import RECORDS, RULES, RULES_FILE, metrics_in, minutes
from zonegw.cli import main as zonegw_cli

ADVICE = Path(console_page.__file__).parent / "static" / "advice.js"
GIB, DAY_S = 2**30, 86_400
# Peers, the gateway of ams, and three gateways and a witness in fra.
TARGETS = {
    **{name: {"job": "raftreg", "instance": name} for name in "abc"},
    "g": {"job": "zonegw", "instance": "g", "zone": "ams"},
    **{name: {"job": "zonegw", "instance": name, "zone": "fra"} for name in "xyzw"},
}
A, G, W = TARGETS["a"], TARGETS["g"], TARGETS["w"]
REGISTRY, AMS, FRA = {"job": "raftreg"}, {"zone": "ams"}, {"zone": "fra"}
GATEWAY = {"zone": "ams", "instance": "g"}
LEADER = "b raftreg_is_leader 1; b raftreg_has_leader 1; b raftreg_staleness_seconds 0"
AWAY = 'raftreg_zone_away_since_timestamp_seconds{zone="fra"}'
COUNTED = 'raftreg_zones{state="live"}'
ONLINE = 'zonegw_state{state="online"}'


@dataclass(frozen=True)
class Case:
    """Situations in which an alert `fires` with these `labels`, and in which it is `silent`.

    A situation is time series with `;` between them. Each is a target, a metric, and its value: a number, or `5+60`
    for one that begins at 5 and grows by 60 in a minute, or `1>0@10` for one that is 0 from minute 10 on. The value
    `_` is a series that is missing, and `1|10` one that ends at minute 10.
    """

    labels: dict[str, str]
    fires: list[str]
    silent: list[str] = field(default_factory=list)


def answers(target: str, metric: str, route: str, failed: int) -> str:
    return f'{target} {metric}{{route="{route}",status="200"}} 0+{100 - failed}; ' + (
        f'{target} {metric}{{route="{route}",status="503"}} 0+{failed}'
    )


def by_class(target: str, metric: str, failed: int) -> str:
    return f'{target} {metric}{{class="2xx"}} 0+{100 - failed}; {target} {metric}{{class="5xx"}} 0+{failed}'


def durations(target: str, metric: str, slow: int) -> str:
    counts = {"1.0": 1000 - slow, "2.5": 1000, "+Inf": 1000}
    return "; ".join(f'{target} {metric}_bucket{{le="{le}"}} 0+{n}' for le, n in counts.items())


def pair(target: str, **values: float) -> str:
    return "; ".join(f"{target} {metric} {value}" for metric, value in values.items())


def data_store(used: int, free: int, limit: int = 2**60) -> str:
    sizes = {"used": used, "free": free, "limit": limit}
    stored = "; ".join(f'g zonegw_data_{name}_bytes{{store="s"}} {size}' for name, size in sizes.items())
    return f"{stored}; g zonegw_disk_reserve_bytes {GIB // 4}"


def group(leader: str, full: str = "") -> str:
    return "; ".join(
        pair(name, zonegw_group_leads=int(name == leader), zonegw_storage_full=int(name in full)) for name in "xyz"
    )


def servers(state: str) -> str:
    return f'raftreg_servers{{zone="ams",state="{state}"}}'


WITHOUT_COPY = 'raftreg_servers_without_copy{zone="ams"}'
OLDEST_COPY = 'raftreg_servers_oldest_copy_seconds{zone="ams"}'
LACKING, EQUAL_NAMES = 'raftreg_base_images_lacking{zone="ams"}', "raftreg_base_images_equal_names"
LAST_RUN = 'raftreg_servers_last_run_age_seconds{zone="ams"}'
ANSWERS, DURATIONS = "raftreg_http_requests_total", "raftreg_http_api_duration_seconds"
IMAGES = "GET /registry/v1/images"
RUNWAY, REMAINING = 'a raftreg_ids_runway_seconds{limit="int32"}', 'a raftreg_ids_remaining{limit="int32"}'
DEGRADED = 'zonegw_state{state="degraded"}'
CATCHING_UP = 'zonegw_state{state="catching-up"}'
NO_BACKUP = "a up 1; a raftreg_backup_age_seconds Inf"
SCRUB_NEEDED, SCRUB_RATE = "zonegw_data_scrub_needed_bytes_per_second", "zonegw_data_scrub_bytes_per_second"
STORES = ("database", "data_store")
PARTS_WITH_AN_ALERT = ("limits", "keystone", "metadata room", "data room")
FETCHES = 'g zonegw_fetch_failures_total{{from_zone="fra"}} {0}; g zonegw_fetches_total{{outcome="failed"}} {1}'
V1_REFUSALS = 'g zonegw_requests_total{route="POST /v1/images",status="503"} 0+1'
STORE_FAILS = 'zonegw_error{part="store s3"} 1'
IMAGES_END = 'g zonegw_certificate_end_timestamp_seconds{certificate="images"}'
CASES: list[tuple[str, Case]] = [
    ("RegistryNoQuorum", Case(
        REGISTRY, ["a up 1; b up 0; c up 0; a raftreg_has_leader 0", "a up 0; b up 0; c up 0"],
        ["a up 1; b up 1; a raftreg_has_leader 0; b raftreg_has_leader 1", "g up 0"],
    )),
    ("RegistryPeerDown", Case(A, ["a up 0; b up 1"], ["a up 1; g up 0", "a up 0>1@4"])),
    ("RegistryLinkDown", Case(
        REGISTRY | {"peer": "c"},
        ['a raftreg_peer_connected{peer="c"} 0; b raftreg_peer_connected{peer="c"} 1; a raftreg_is_voter 1'],
        ['a raftreg_peer_connected{peer="c"} 1; a raftreg_is_voter 1',
         'a raftreg_peer_connected{peer="c"} 0; a raftreg_is_voter 0'],
    )),
    ("RegistryPeerLagging", Case(
        A, [f"{LEADER}; a raftreg_{lag}" for lag in ("staleness_seconds 31", "has_leader 0", "recovering 1")],
        [f"{LEADER}; a raftreg_staleness_seconds 2; a raftreg_recovering 0", "a raftreg_has_leader 0"],
    )),
    ("RegistryLeaderChanges", Case(REGISTRY, ["a raftreg_term 1+1"], ["a raftreg_term 9", "a raftreg_term 1>30@3"])),
    ("RegistryDataDamaged", Case(
        A, ["a raftreg_damage_found 1", "a raftreg_digest_mismatches_total 0>1@3"],
        ["a raftreg_damage_found 0; a raftreg_digest_mismatches_total 1"],
    )),
    ("RegistryRolledBack", Case(
        REGISTRY, ['a raftreg_error{part="rollback"} 1'], ['a raftreg_error{part="readers"} 1']
    )),
    ("RegistryStorageFull", Case(
        REGISTRY, ["a raftreg_storage_full 0; b raftreg_storage_full 1"], ["a raftreg_storage_full 0"]
    )),
    ("RegistryStorageLow", Case(
        A,
        [pair("a", raftreg_db_used_bytes=75, raftreg_db_soft_limit_bytes=100),
         pair("a", raftreg_disk_free_bytes=39, raftreg_disk_reserve_bytes=10)],
        [pair("a", raftreg_db_used_bytes=74, raftreg_db_soft_limit_bytes=100, raftreg_disk_free_bytes=41,
              raftreg_disk_reserve_bytes=10)],
    )),
    ("RegistryStorageFillsUp", Case(A, ["a raftreg_full_in_seconds 1200000"], ["a raftreg_full_in_seconds 1220000"])),
    ("LimitNear", Case(
        REGISTRY | {"limit": "idempotency_keys"}, ['a raftreg_limit_used_ratio{limit="idempotency_keys"} 0.75'],
        ['a raftreg_limit_used_ratio{limit="idempotency_keys"} 0.74'],
    )),
    ("LimitNear", Case(
        G | {"limit": "learnt_projects"}, ['g zonegw_limit_used_ratio{limit="learnt_projects"} 0.75'],
        ['g zonegw_limit_used_ratio{limit="learnt_projects"} 0.74'],
    )),
    ("LimitNear", Case(G, [], [f'g zonegw_limit_used_ratio{{limit="{name}_bytes"}} 1' for name in STORES])),
    ("LimitReached", Case(
        REGISTRY | {"limit": "idempotency_keys"}, ['a raftreg_limit_used_ratio{limit="idempotency_keys"} 1'],
        ['a raftreg_limit_used_ratio{limit="idempotency_keys"} 0.99', 'a raftreg_limit_used_ratio{limit="zones"} 1'],
    )),
    ("LimitReached", Case(
        AMS | {"limit": "learnt_projects"}, ['g zonegw_limit_used_ratio{limit="learnt_projects"} 1'],
        ['g zonegw_limit_used_ratio{limit="pinned_bytes"} 1'],
    )),
    ("GatewayError", Case(G, [], [f'g zonegw_error{{part="{part}"}} 1' for part in PARTS_WITH_AN_ALERT])),
    ("RegistryRequestsFailing", Case(
        A, [f"{LEADER}; {by_class('a', 'raftreg_http_api_responses_total', 6)}"],
        [f"{LEADER}; {by_class('a', 'raftreg_http_api_responses_total', 4)}"],
    )),
    ("RegistryRequestsFailing", Case(
        A, [f"{LEADER}; {answers('a', ANSWERS, IMAGES, 6)}"],
        [f"{LEADER}; {answers('a', ANSWERS, IMAGES, 4)}", f"{LEADER}; {answers('a', ANSWERS, 'GET /readyz', 50)}",
         f"a raftreg_has_leader 0; {answers('a', ANSWERS, IMAGES, 50)}"],
    )),
    ("RegistryRequestsSlow", Case(
        A, [f"{LEADER}; {durations('a', DURATIONS, 15)}"],
        [f"{LEADER}; {durations('a', DURATIONS, 5)}", durations("a", DURATIONS, 500)],
    )),
    ("RegistryNoBackup", Case(
        REGISTRY, [f"{NO_BACKUP}; b up 1; b raftreg_backup_age_seconds {age}" for age in ("Inf", 9 * DAY_S)],
        [f"{NO_BACKUP}; b up {rest}" for rest in ("0", "1", f"1; b raftreg_backup_age_seconds {7 * DAY_S}")],
    )),
    ("RegistryBackupFailing", Case(A, ["a raftreg_backup_failing 1"], ["a raftreg_backup_failing 1>0@20"])),
    ("RegistryArchiveMissing", Case(
        A, ["a raftreg_archive_missing_files 1"],
        ["a raftreg_archive_missing_files 0", "a raftreg_archive_missing_files 9000-40"],
    )),
    ("WorkerFailing", Case(
        A | {"worker": "leases"}, ['a raftreg_worker_failing{worker="leases"} 1'],
        ['a raftreg_worker_failing{worker="leases"} 0', 'a raftreg_worker_failing{worker="leases"} 1>0@12'],
    )),
    ("WorkerFailing", Case(
        G | {"worker": "scrub"}, ['g zonegw_worker_failing{worker="scrub"} 1'],
        ['g zonegw_worker_failing{worker="scrub"} 0'],
    )),
    ("GatewayError", Case(
        G | {"part": "drain"}, ['g zonegw_error{part="drain"} 1; g zonegw_worker_failing{worker="scrub"} 1'],
        ['g zonegw_error{part="scrub"} 1; g zonegw_worker_failing{worker="scrub"} 1'],
    )),
    ("RegistryPeerError", Case(
        A, [], ['a raftreg_errors 1; a raftreg_error{part="leases"} 1; a raftreg_worker_failing{worker="leases"} 1']
    )),
    ("RegistryPeerError", Case(A, ["a raftreg_errors 2"], ["a raftreg_errors 0"])),
    ("RegistryPeerError", Case(
        A | {"part": "readers"}, ['a raftreg_errors 1; a raftreg_error{part="readers"} 1'],
        ['a raftreg_errors 1; a raftreg_error{part="expiry"} 1'],
    )),
    ("ImageNumbersRunningOut", Case(
        REGISTRY, [f"{RUNWAY} {89 * DAY_S}"],
        [f"{RUNWAY} {91 * DAY_S}",
         # A restore skips numbers, and the new process has no rate at first; or it goes on with numbers of 13 digits.
         f"{REMAINING} {2**31}>{2**31 - 2**24}@3; {RUNWAY} {900 * DAY_S}>NaN@3",
         f"{REMAINING} {2**31}>0@3; {RUNWAY} {900 * DAY_S}>0@3",
         # One large allocation.
         f"{RUNWAY} {30 * DAY_S}>{900 * DAY_S}@1440"],
    )),
    ("ImagesLost", Case(
        REGISTRY, [f'{LEADER}; b raftreg_images_lost{{reason="no_copy"}} 1'],
        [f'{LEADER}; b raftreg_images_lost{{reason="zone_away"}} 9; b raftreg_images_lost{{reason="no_copy"}} 0',
         f'{LEADER}; a raftreg_images_lost{{reason="no_copy"}} 1'],
    )),
    ("BaseImagesLacking", Case(
        AMS, [f"{LEADER}; b {LACKING} 1"],
        [f"{LEADER}; b {LACKING} 1>0@350", f"{LEADER}; a {LACKING} 1",
         f'{LEADER}; b raftreg_base_images_missing_copies{{reason="not_configured"}} 9'],
    )),
    ("BaseImageNamesEqual", Case(
        REGISTRY, [f"{LEADER}; b {EQUAL_NAMES} 2"],
        [f"{LEADER}; b {EQUAL_NAMES} 2>0@25", f"{LEADER}; b {EQUAL_NAMES} NaN", f"{LEADER}; a {EQUAL_NAMES} 2"],
    )),
    ("ReplicationLags", Case(
        REGISTRY | {"rule": "r"}, [f'{LEADER}; b raftreg_rule_oldest_missing_seconds{{rule="r"}} 22000'],
        [f'{LEADER}; b raftreg_rule_oldest_missing_seconds{{rule="r"}} 21000',
         f'{LEADER}; a raftreg_rule_oldest_missing_seconds{{rule="r"}} 22000'],
    )),
    *(
        ("ServersAtRisk", Case(
            AMS | {"state": state}, [f"{LEADER}; b {servers(state)} 1"],
            [f"{LEADER}; b {servers(state)} 1>0@25", f"{LEADER}; a {servers(state)} 1"],
        ))
        for state in STATES if state not in ("safe", "behind", "stale")
    ),
    ("ServersAtRisk", Case(AMS, [], [f"{LEADER}; b {servers(state)} 9" for state in ("safe", "behind", "stale")])),
    ("ServersWithoutCopy", Case(
        # Servers with volumes may have a copy of their root disk.
        AMS, [f"{LEADER}; b {WITHOUT_COPY} 1; b {servers('volumes')} {some}" for some in (0, 2)],
        [f"{LEADER}; b {WITHOUT_COPY} 9>0@350", f"{LEADER}; b {WITHOUT_COPY} 0; b {servers('volumes')} 2",
         f"{LEADER}; a {WITHOUT_COPY} 1"],
    )),
    ("BackupRunStopped", Case(
        AMS, [f"{LEADER}; b {LAST_RUN} {31 * 3600}"],
        [f"{LEADER}; b {LAST_RUN} {26 * 3600}+60", f"{LEADER}; b {LAST_RUN} NaN",
         f"{LEADER}; a {LAST_RUN} {37 * 3600}"],
    )),
    ("ServerCopiesOld", Case(
        AMS, [f"{LEADER}; b {OLDEST_COPY} {37 * 3600}"],
        # The night's backup takes six hours to arrive; no server has a copy; a peer lags.
        [f"{LEADER}; b {OLDEST_COPY} {30 * 3600}+60", f"{LEADER}; b {OLDEST_COPY} NaN",
         f"{LEADER}; a {OLDEST_COPY} {37 * 3600}"],
    )),
    ("ZoneAway", Case(
        FRA, [f"{LEADER}; b {AWAY} 1", f"{LEADER}; b {AWAY} 1; w up 1; g {ONLINE} 1"],
        [f"{LEADER}; a {AWAY} 1", f"{LEADER}; b {AWAY} 1; x {DEGRADED} 1"],
    )),
    ("ZoneDown", Case(
        FRA, ["x up 0; y up 0; w up 1", f"{LEADER}; b {COUNTED} 1; b {AWAY} 1; x up 0"],
        # The registry gets heartbeats, so only Prometheus can't reach the zone.
        [f"x up 0; y up 1; y {ONLINE} 1", f"{LEADER}; b {COUNTED} 2; x up 0"],
    )),
    ("ZoneDegraded", Case(FRA, [f"{LEADER}; b {AWAY} 1; x {ONLINE} 1"], [f"{LEADER}; b {AWAY} 1"])),
    ("ZoneRefusesWrites", Case(
        AMS,
        [pair("g", zonegw_queue_depth=900, zonegw_queue_depth_limit=1000), f"g zonegw_ids_on_hand 0; {V1_REFUSALS}"],
        [pair("g", zonegw_queue_depth=898, zonegw_queue_depth_limit=1000, zonegw_ids_on_hand=0),
         f"g zonegw_ids_on_hand 5; {V1_REFUSALS}"],
    )),
    ("ZoneQueueLong", Case(
        AMS, [pair("g", zonegw_queue_oldest_seconds=3601, zonegw_drain_estimate_seconds=s) for s in (3601, "NaN")],
        [pair("g", zonegw_queue_oldest_seconds=90_000, zonegw_drain_estimate_seconds=600)],
    )),
    ("ZoneDegraded", Case(AMS, [f"g {DEGRADED} 1"], [f'g {DEGRADED} 0; g zonegw_state{{state="catching-up"}} 1'])),
    ("ZoneDegraded", Case(
        AMS, [f'g {CATCHING_UP} 1; g zonegw_error{{part="{part}"}} 1' for part in ("feed", "drain")],
        [f'g {CATCHING_UP} 1; g zonegw_error{{part="data"}} 1', f'g {CATCHING_UP} 0; g zonegw_error{{part="feed"}} 1'],
    )),
    ("ZoneDegraded", Case(
        FRA, [f"x {DEGRADED} 1; y {DEGRADED} 1; x zonegw_group_leads 1>0@3; y zonegw_group_leads 0>1@3"],
        [f"x {DEGRADED} 0; y {DEGRADED} 1; x zonegw_group_leads 1; y zonegw_group_leads 0"],
    )),
    ("ZoneCatalogueStale", Case(
        AMS, [f"g zonegw_staleness_seconds 301; g {DEGRADED} 0"],
        [f"g zonegw_staleness_seconds 301; g {DEGRADED} 1", f"g zonegw_staleness_seconds 299; g {DEGRADED} 0"],
    )),
    ("ZoneQueueLong", Case(
        AMS, ["g zonegw_queue_oldest_seconds 3601", pair("g", zonegw_queue_depth=81, zonegw_queue_depth_limit=100)],
        [pair("g", zonegw_queue_oldest_seconds=3599, zonegw_queue_depth=79, zonegw_queue_depth_limit=100)],
    )),
    ("ZoneLinkOverloaded", Case(AMS, ['g zonegw_error{part="link"} 1'], ['g zonegw_error{part="uplink"} 1'])),
    ("ZoneImageNumbersLow", Case(AMS, ["g zonegw_ids_low 1"], ["g zonegw_ids_low 0"])),
    ("ZoneWritesParked", Case(FRA, ["x zonegw_parked 2; y zonegw_parked 2"], ["x zonegw_parked 0"])),
    ("ZoneFetchesFailing", Case(
        AMS | {"from_zone": "fra"}, [FETCHES.format("1+1", "1+1"), FETCHES.format("_>20@2", "0>20@2")],
        [FETCHES.format("50>51@5", "50>51@5"), f"{LEADER}; b {AWAY} 1; {FETCHES.format('1+1', '1+1')}"],
    )),
    ("GatewayDown", Case(W, ["w up 0; x up 1"], ["g up 1; a up 0", "g up 0>1@2"])),
    ("KeystoneUnreachable", Case(
        FRA, ['x zonegw_error{part="keystone"} 1; y zonegw_error{part="keystone"} 1'],
        ['x zonegw_error{part="keystone"} 1>_@1'],
    )),
    ("GatewayStorageFull", Case(
        FRA, [group("x", full="yz"), f'{group("x", full="x")}; x zonegw_error{{part="metadata room"}} 1'],
        [f'{group("x", full="y")}; y zonegw_error{{part="metadata room"}} 1', group("x", full="x")],
    )),
    ("GatewayStorageFull", Case(
        FRA, ["x zonegw_storage_full 1; y zonegw_storage_full 0"], ["x zonegw_storage_full 0"]
    )),
    ("GatewayStorageLow", Case(
        G, [pair("g", zonegw_disk_free_bytes=14, zonegw_disk_scarce_bytes=10)],
        [pair("g", zonegw_disk_free_bytes=16, zonegw_disk_scarce_bytes=10)],
    )),
    ("GatewayRequestsFailing", Case(
        GATEWAY, [by_class("g", "zonegw_api_responses_total", 6)], [by_class("g", "zonegw_api_responses_total", 4)]
    )),
    ("ZoneLabelWrong", Case(G | {"name": "lon"}, ['g zonegw_zone{name="lon"} 1'], ['g zonegw_zone{name="ams"} 1'])),
    ("GroupRefusesUploads", Case(FRA, ["x zonegw_group_refuses_uploads 1"], ["x zonegw_group_refuses_uploads 1>0@1"])),
    ("ImagesCertificateExpired", Case(AMS, [f"{IMAGES_END} -1"], [f"{IMAGES_END} {DAY_S}"])),
    ("GatewayStorageLow", Case(
        G,
        [pair("g", zonegw_store_used_bytes=75, zonegw_store_soft_limit_bytes=100),
         pair("g", zonegw_disk_free_bytes=39, zonegw_disk_reserve_bytes=10)],
        [pair("g", zonegw_store_used_bytes=74, zonegw_store_soft_limit_bytes=100, zonegw_disk_free_bytes=41,
              zonegw_disk_reserve_bytes=10)],
    )),
    ("GatewayStorageLow", Case(
        G | {"store": "s"},
        [data_store(86 * GIB, 14 * GIB), data_store(75 * GIB, 900 * GIB, 100 * GIB), data_store(0, GIB - 1)],
        [data_store(84 * GIB, 16 * GIB), data_store(74 * GIB, 900 * GIB, 100 * GIB)],
    )),
    ("GatewayStorageFillsUp", Case(G, ["g zonegw_full_in_seconds 1200000"], ["g zonegw_full_in_seconds 1220000"])),
    ("GatewayRequestsFailing", Case(
        GATEWAY, [answers("g", "zonegw_requests_total", "POST /v2/images", 6)],
        [answers("g", "zonegw_requests_total", "POST /v2/images", 4),
         answers("g", "zonegw_requests_total", "GET /healthcheck", 50)],
    )),
    ("GatewayRequestsSlow", Case(
        GATEWAY, [durations("g", "zonegw_api_duration_seconds", 15)],
        [durations("g", "zonegw_api_duration_seconds", 5)],
    )),
    ("GatewayDiskHangs", Case(
        G | {"part": "disk"}, ['g zonegw_error{part="disk"} 1'], ['g zonegw_error{part="data"} 1'],
    )),
    ("DataStoreFailing", Case(
        AMS | {"part": "store s3"}, [f"g {STORE_FAILS}"], ['g zonegw_error{part="shared stores"} 1'],
    )),
    ("DataStoreFailing", Case(
        FRA | {"part": "store s3"},
        [f"{group('x')}; x {STORE_FAILS}; y {STORE_FAILS}",
         f"{group('x')}; x {STORE_FAILS}; {by_class('x', 'zonegw_api_responses_total', 1)}"],
        [f"{group('x')}; x {STORE_FAILS}; {by_class('x', 'zonegw_api_responses_total', 0)}"],
    )),
    ("GatewayError", Case(G | {"part": "store s3"}, [f"g {STORE_FAILS}"])),
    ("NotificationsStuck", Case(
        {"zone": "ams"}, ["g zonegw_notifications_oldest_seconds 400"],
        ["g zonegw_notifications_oldest_seconds 30; g zonegw_notifications_dropped_total 5"],
    )),
    ("ImageDataDamaged", Case(
        G, ["g zonegw_data_damaged 1"], ["g zonegw_data_damaged 0; g zonegw_data_damage_found 1"],
    )),
    ("ScrubTooSlow", Case(
        G, [f"g {SCRUB_NEEDED} 160; g {SCRUB_RATE} 159"],
        [f"g {SCRUB_NEEDED} 160; g {SCRUB_RATE} {rate}" for rate in (160, "1>160@50")],
    )),
    ("GatewayError", Case(G, [], ['g zonegw_error{part="scrub throughput"} 1'])),
    ("GatewayError", Case(
        G | {"part": "owners"},
        [f'g zonegw_error{{part="owners"}} 1; g zonegw_error{{part="uplink"}} 1; g {DEGRADED} 1'],
        [f'g zonegw_error{{part="drain"}} 1; g {DEGRADED} 1'],
    )),
    ("GatewayError", Case(G | {"part": "drain"}, [f'g zonegw_error{{part="drain"}} 1; g {DEGRADED} 0'])),
    ("GroupNoLeader", Case(
        FRA,
        [pair("x", up=1, zonegw_group_voters=3, zonegw_group_leads=0, zonegw_group_has_leader=0) + "; y up 0",
         pair("x", up=1, zonegw_group_voters=3, zonegw_group_leads=0, zonegw_group_has_leader=1) + "; w up 1"],
        [pair("x", up=1, zonegw_group_voters=3, zonegw_group_leads=1, zonegw_group_has_leader=1) + "; g up 1",
         pair("x", up=1, zonegw_group_voters=3, zonegw_group_leads=0, zonegw_group_has_leader=1) + "; y up 0"],
    )),
    ("GroupVoterMissing", Case(
        FRA, [pair("w", zonegw_group_voters=3, zonegw_group_voters_connected=2), "y zonegw_group_recovering 1"],
        [pair("w", zonegw_group_voters=3, zonegw_group_voters_connected=3, zonegw_group_recovering=0)],
    )),
    ("GroupCopiesMissing", Case(
        FRA, [f"x zonegw_copies_missing {missing}; x zonegw_group_leads 1" for missing in ("7", "NaN")],
        ["x zonegw_copies_missing 7>0@100; x zonegw_group_leads 1",
         "y zonegw_copies_missing NaN; y zonegw_group_leads 0"],
    )),
    *(
        case
        for target, package in (("a", "raftreg"), ("g", "zonegw"))
        for end in [f'{target} {package}_certificate_end_timestamp_seconds{{certificate="own"}}']
        for warning in [f'{target} {package}_certificate_warning_timestamp_seconds{{certificate="own"}}']
        for clock in [f"{target} {package}_clock_timestamp_seconds"]
        for closed in [f"{target} {package}_connections_closed_total"]
        for case in (
            ("CertificateEndsSoon", Case(
                TARGETS[target] | {"certificate": "own"},
                [f"{end} {59 * DAY_S}", f"{end} {20 * DAY_S}; {warning} {-2 * DAY_S}", f"{end} -1; {warning} {-DAY_S}"],
                [f"{end} {61 * DAY_S}", f"{end} {30 * DAY_S}; {warning} {8 * DAY_S}"],
            )),
            ("ClockWrong", Case(TARGETS[target], [f"{clock} 16+60", f"{clock} -16+60"], [f"{clock} 9+60"])),
            ("ConnectionsLimited", Case(
                TARGETS[target] | {"reason": "connections_max"}, [f'{closed}{{reason="connections_max"}} 0+1'],
                [f'{closed}{{reason="connections_max"}} 0>9@2; {closed}{{reason="idle"}} 0+1'],
            )),
        )
    ),
    ("DNSLookupsFailing", Case(A, ["a raftreg_dns_names_failing 2"], ["a raftreg_dns_names_failing 1>0@3"])),
    ("DNSLookupsFailing", Case(G, ["g zonegw_dns_names_failing 1"], ["g zonegw_dns_names_failing 0"])),
    ("GatewayError", Case(G, [], ['g zonegw_error{part="dns"} 1'])),
    ("ClockWrong", Case(
        A, ["a raftreg_clock_ahead_seconds -3"], [f"a raftreg_clock_ahead_seconds {value}" for value in ("1", "NaN")]
    )),
]  # fmt: skip
# Enough for a rate, and for six elections.
SETTLING_MIN = 8


def series(text: str, last_min: int) -> dict[str, str]:
    """One time series as promtool reads it, with a value for each minute."""
    target, _, rest = text.strip().partition(" ")
    selector, _, value = rest.rpartition(" ")
    value, _, end = value.partition("|")
    last_min = int(end) - 1 if end else last_min
    name, _, labels = selector.removesuffix("}").partition("{")
    own = [f'{key}="{label}"' for key, label in TARGETS[target].items()]
    if step := re.fullmatch(r"(.+)>(.+)@(\d+)", value):
        values = " ".join(step[1] if minute < int(step[3]) else step[2] for minute in range(last_min + 1))
    else:
        values = f"{value}x{last_min}" if re.search(r"\d[+-]", value) else " ".join([value] * (last_min + 1))
    values += " _" if end else ""
    # Prometheus marks a series as stale when a scrape lacks it.
    values = re.sub(r"(?<=[^_] )_", "stale", values)
    return {"series": f"{name}{{{','.join(filter(None, [*own, labels]))}}}", "values": values}


def expand(text: str, labels: dict[str, str]) -> str:
    return re.sub(r"\{\{ (?:or )?\$labels\.(\w+) (?:`(.+)` )?}}", lambda found: labels.get(found[1], found[2]), text)


def unit_test(rule: dict[str, Any], situation: str, labels: dict[str, str] | None, last_min: int = 0) -> dict[str, Any]:
    """Without `labels` the alert must never fire; with them not before its `for`, and then with its annotations."""
    alert = rule["alert"]
    wait_min = minutes(rule["for"])
    last_min = last_min or wait_min + SETTLING_MIN
    silent_at = range(last_min, -1, -1 - wait_min // 50) if labels is None else [wait_min - 1]
    checks: list[dict[str, Any]] = [{"eval_time": f"{minute}m", "alertname": alert} for minute in silent_at]
    if labels is not None:
        annotations = {key: expand(text, labels) for key, text in rule["annotations"].items()}
        fired = {"exp_labels": labels | rule["labels"], "exp_annotations": annotations}
        checks.append({"eval_time": f"{last_min}m", "alertname": alert, "exp_alerts": [fired]})
    given = [series(text, last_min) for text in situation.split(";")]
    return {"name": situation, "interval": "1m", "input_series": given, "alert_rule_test": checks}


def write_tests(directory: Path, rule: dict[str, Any], tests: list[Any], records: list[Any] = RECORDS) -> Path:
    """Each rule has a file of its own, since promtool evaluates all rules of a file at each minute."""
    alert = rule["alert"]
    rules = directory / f"{alert}.json"
    rules.write_text(json.dumps({"groups": [{"name": alert, "rules": [*records, rule]}]}))
    file = directory / f"{alert}-test.json"
    file.write_text(json.dumps({"rule_files": [rules.name], "evaluation_interval": "1m", "tests": tests}))
    return file


def promtool(*arguments: object) -> None:
    done = subprocess.run(["promtool", *map(str, arguments)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("prometheus")
def test_the_example_configuration_and_its_rules_are_valid() -> None:
    promtool("check", "config", "--lint-fatal", DEPLOY / "prometheus" / "prometheus.yml")


@pytest.mark.needs("prometheus")
def test_every_alert_fires_after_its_time_and_is_silent_otherwise(tmp_path: Path) -> None:
    files = []
    for alert, rule in RULES.items():
        cases = [case for name, case in CASES if name == alert]
        firing = [unit_test(rule, situation, case.labels) for case in cases for situation in case.fires]
        silent = [unit_test(rule, situation, None) for case in cases for situation in case.silent]
        assert firing, f"{alert} has no case in which it fires"
        assert silent, f"{alert} has no case in which it is silent"
        given = " ".join(situation for case in cases for situation in (*case.fires, *case.silent))
        assert metrics_in(rule["expr"]) <= metrics_in(given), f"the cases of {alert} leave out a part of it"
        # Over a `for` of hours, the recorded series cost most of the time.
        records = RECORDS if minutes(rule["for"]) < 60 else RECORDS[:1]
        files.append(write_tests(tmp_path, rule, firing + silent, records))
    promtool("test", "rules", *files)


def lose_the_sources(situation: str, minute: int) -> str:
    """The situation until `minute`; from then on no target responds, and so all other series are missing."""
    texts = [text.strip() for text in situation.split(";")]
    texts = [text for text in texts if text.split()[1] != "up"]
    # What a peer has once it has counted.
    texts += [f"b {metric} 0" for metric in CENSUS if f"b {metric}" not in situation]
    return "; ".join([*(f"{text}|{minute}" for text in texts), *(f"{target} up 1>0@{minute}" for target in TARGETS)])


# These say that something is unreachable, or count events, of which there are none without the process.
ABOUT_ABSENCE = {"RegistryNoQuorum", "RegistryPeerDown", "GatewayDown", "ZoneDown"}
ABOUT_EVENTS = {
    "RegistryLeaderChanges", "GatewayRequestsFailing", "GatewayRequestsSlow", "ConnectionsLimited", "ZoneFetchesFailing"
}  # fmt: skip
CENSUS = (COUNTED, 'raftreg_images_lost{reason="zone_away"}', "raftreg_servers_by_copy_age", "raftreg_base_images{}")


@pytest.mark.needs("prometheus")
def test_no_alert_ends_because_its_source_is_unreachable(tmp_path: Path) -> None:
    files = []
    for alert in RULES.keys() - ABOUT_ABSENCE - ABOUT_EVENTS:
        case = next(case for name, case in CASES if name == alert and case.fires)
        rule = RULES[alert] | {"for": "2m"}
        lost_min = 2 + SETTLING_MIN
        situation = lose_the_sources(case.fires[0], lost_min)
        if alert == "RegistryNoBackup":
            situation = f"a up 1>0@{lost_min}; a raftreg_backup_age_seconds Inf|{lost_min}"
        files.append(write_tests(tmp_path, rule, [unit_test(rule, situation, case.labels, lost_min + 15)]))
    promtool("test", "rules", *files)


@pytest.mark.needs("prometheus")
@pytest.mark.parametrize(
    ("alert", "labels", "finding", "census"),
    [
        ("ZoneAway", FRA, AWAY, COUNTED),
        ("ImagesLost", REGISTRY, 'raftreg_images_lost{reason="no_copy"}', CENSUS[1]),
        ("ServersWithoutCopy", AMS, WITHOUT_COPY, "raftreg_servers_by_copy_age"),
        ("BaseImagesLacking", AMS, LACKING, "raftreg_base_images"),
    ],
    ids=lambda value: value if value in list(RULES) else "",
)
def test_a_failover_restarts_no_timer_and_the_alert_ends_when_the_new_leader_has_counted(
    tmp_path: Path, alert: str, labels: dict[str, str], finding: str, census: str
) -> None:
    """Nobody leads in minute 1, and the new leader has no count in minute 2."""
    wait_min = 5
    rule = RULES[alert] | {"for": f"{wait_min}m"}
    old = [f"a {metric} 1|1" for metric in ("raftreg_has_leader", "raftreg_staleness_seconds", finding, census)]
    new = ["b up 1", "b raftreg_has_leader 0>1@2", "b raftreg_staleness_seconds 0", f"b {census} _>1@3"]
    situation = "; ".join([*old, *new, f"b {finding} _>1@3|{wait_min + 1}"])
    test = unit_test(rule, situation, labels, wait_min)
    ended = unit_test(rule, situation, None, wait_min + 7)
    ended["alert_rule_test"] = ended["alert_rule_test"][:1]
    promtool("test", "rules", write_tests(tmp_path, rule, [test, ended]))


def test_every_alert_names_its_runbook_and_every_runbook_has_an_alert_and_commands() -> None:
    assert RULES_FILE.read_text().count("- alert: ") == len(RULES), "two alerts have one name"
    assert re.findall(r"(?m)^### (\w+)$", (PAGES / "runbooks.md").read_text()) == list(RULES)
    assert {block.headings[-1] for block in blocks_of("runbooks.md") if block.language == "sh"} == set(RULES)
    for alert, rule in RULES.items():
        assert rule["annotations"]["runbook_url"].endswith(f"/runbooks.md#{alert.lower()}")


def test_the_console_has_advice_for_each_state_of_a_server_and_names_places_that_the_guide_has() -> None:
    topics = re.findall(r'(?m)^  (\w+): \[\n.*\n +"(.+\.md)#?(.*)",', ADVICE.read_text())
    assert {topic for topic, _, _ in topics} >= set(STATES) - {"safe"}
    for topic, page, anchor in topics:
        headings = re.findall(r"(?m)^#+ (.+)", (PAGES / page).read_text())
        assert anchor in {"", *(heading.lower().replace(" ", "-") for heading in headings)}, topic


@pytest.mark.parametrize("page", [PAGES / "runbooks.md", PAGES / "monitoring.md", ADVICE], ids=lambda page: page.name)
def test_the_commands_in_the_text_exist_with_their_options(page: Path) -> None:
    """Those that repair something can't run on a healthy cluster."""
    parsers = {"raftreg": raftreg_cli.parser(), "zonegw": zonegw_cli.parser()}
    commands = re.findall(r"`((?:raftreg|zonegw)\s[^`]+)`", page.read_text())
    assert commands
    for command in commands:
        name, *arguments = shlex.split(command.replace("POSITION", "1").replace("HOST:PORT", "host:1"))
        try:
            parsers[name].parse_args(arguments)
        except SystemExit as ended:
            if ended.code:  # `--version` ends with status 0
                pytest.fail(f"{page}: {command}")
