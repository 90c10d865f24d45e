"""Real processes with default settings on packet-level links. `make soak ARGS=links` has the drain on many more."""

import asyncio
import io
import json
import math
import os
import random
import re
import statistics
import subprocess
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import until
from chaos.cluster.wan.profiles import FAST, WORST, Profile
from chaos.cluster.wan.zone import RemoteZone
from chaos.workloads import nova_backups
from chaos.workloads.images_api import OCTETS, ImagesApi

pytestmark = [pytest.mark.needs("wan"), pytest.mark.timeout(900)]
RAW = {"disk_format": "raw", "container_format": "bare"}
WAIT_S = 600
BLOATED = Profile(down_mbit_per_s=2, up_mbit_per_s=2, round_trip_ms=100, buffer_ms=4000)


@asynccontextmanager
async def cloud(directory, **options):
    """Yield the zone fra, whose link is still fast, its API, and that of the zone ams beside the registry."""
    async with (
        started(Cluster(directory, wan={"fra": FAST}, **options)) as cluster,
        ImagesApi(cluster.zones["fra"], WAIT_S) as fra,
        ImagesApi(cluster.zones["ams"], WAIT_S) as ams,
    ):
        yield RemoteZone(cluster, "fra"), fra, ams


async def publish(source, reader, data):
    """Upload an image, and return the path of its data once the other zone shows it."""
    image = (await source.expect(201, "POST", "/v2/images", json=RAW)).document()
    await source.expect(204, "PUT", image["file"], data=io.BytesIO(data), headers=OCTETS)

    async def is_active():
        return any((found["id"], found["status"]) == (image["id"], "active") for found in await reader.images())

    await until(is_active, WAIT_S)
    return image["file"]


def large_properties(count):
    """Four of these nearly reach the limit of an image's metadata. They compress only to half."""
    return {f"property{number}": os.urandom(32_500).hex() for number in range(count)}


def run_in(zone, *arguments):
    command = [*zone.link.namespace.launcher, sys.executable, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def test_a_download_succeeds_after_a_nat_has_forgotten_all_pooled_connections(tmp_path):
    async with cloud(tmp_path, peers=["a"]) as (zone, fra, ams):
        *earlier, later = [await publish(ams, fra, b"data") for _ in range(4)]
        zone.link.change(replace(FAST, round_trip_ms=50, nat_idle_s=2))
        await asyncio.gather(*(fra.expect(200, "GET", path) for path in earlier))
        await asyncio.sleep(2.5)
        assert (await fra.expect(200, "GET", later)).body == b"data"


@pytest.mark.release
async def test_the_largest_metadata_a_backlog_of_changes_and_image_data_reach_a_zone_on_the_worst_link(tmp_path):
    async with cloud(tmp_path) as (zone, fra, ams):
        data = os.urandom(200_000)
        path = await publish(ams, fra, data)
        zone.partition()
        properties = large_properties(4)
        large = (await ams.expect(201, "POST", "/v2/images", json=properties)).document()
        await nova_backups.back_up(ams, nova_backups.generate(200, random.Random(1)), at_once=10)
        zone.link.change(WORST)
        zone.link.heal()
        assert zone.wait_caught_up(WAIT_S), zone.summary()
        assert (await fra.expect(200, "GET", large["self"])).document().items() >= properties.items()
        assert (await fra.expect(200, "GET", path)).body == data


@pytest.mark.release
@pytest.mark.parametrize("direction", ["down", "up"])
async def test_image_data_leave_a_deep_buffer_mostly_empty(tmp_path, direction):
    async with cloud(tmp_path, peers=["a"]) as (zone, fra, ams):
        source, reader = (ams, fra) if direction == "down" else (fra, ams)
        paths = [await publish(source, reader, os.urandom(4 << 20)) for _ in range(3)]
        zone.link.change(BLOATED)
        downloads = asyncio.gather(*(reader.expect(200, "GET", path) for path in paths))
        samples = []
        while not downloads.done():
            samples.append(zone.status())
            await asyncio.sleep(1)
        await downloads
    assert {status["state"] for status in samples} == {"online"}
    assert max(status["link_sent_bytes_per_s"] or 0 for status in samples) < 1.1 * BLOATED.bytes_per_s("up")
    assert statistics.median(status["link_round_trip_s"] for status in samples) < BLOATED.buffer_s / 4


async def assert_metadata_go_first(zone, direction, transfer):
    """Await `transfer` on the bloated link. The zone must stay online, with quick heartbeats on a well used link."""
    zone.link.change(BLOATED)
    sent_before = zone.link.sent_bytes()
    began = time.monotonic()
    running = asyncio.ensure_future(transfer)
    samples = []
    while not running.done():
        samples.append(await asyncio.to_thread(zone.status))
        await asyncio.wait([running], timeout=1)
    await running
    sent_bytes = (zone.link.sent_bytes() - sent_before)[direction]
    used = sent_bytes / (time.monotonic() - began) / BLOATED.bytes_per_s(direction)
    states = Counter(status["state"] for status in samples)
    round_trips_s = [status["link_round_trip_s"] or math.inf for status in samples]
    median_s = statistics.median(round_trips_s)
    print(f"{states}, heartbeats: median {median_s:.2f} s, longest {max(round_trips_s):.2f} s, link used {used:.0%}")
    assert set(states) == {"online"}
    assert median_s < BLOATED.buffer_s / 4
    assert used > 0.7


@pytest.mark.release
@pytest.mark.needs("haproxy")
@pytest.mark.parametrize(("group", "direction"), [("fra", "up"), ("ams", "down")])
async def test_metadata_go_first_while_backups_are_copied_from_a_group_behind_haproxy(tmp_path, group, direction):
    async with cloud(tmp_path, peers=["a"], groups={group: 3}) as (zone, fra, ams):
        source, target = (fra, ams) if group == "fra" else (ams, fra)
        backups = [replace(backup, data=os.urandom(2 << 20)) for backup in nova_backups.generate(6, random.Random(1))]
        await nova_backups.back_up(source, backups, at_once=6)

        async def are_all_in(zone_count):
            images = await target.images()
            return [len(image.get("stores", "").split(",")) for image in images] == [zone_count] * len(backups)

        async def copy():
            async with zone.cluster.client(WAIT_S) as registry:
                await registry.set_rule("backups", {"properties": {"image_type": "backup"}, "copies": 2})
            await until(lambda: are_all_in(2), WAIT_S)

        await until(lambda: are_all_in(1), WAIT_S)
        await assert_metadata_go_first(zone, direction, copy())


@pytest.mark.release
@pytest.mark.needs("haproxy")
@pytest.mark.parametrize(("group", "direction"), [("fra", "down"), ("ams", "up")])
async def test_metadata_go_first_while_an_image_is_uploaded_to_a_group_behind_haproxy(tmp_path, group, direction):
    async with cloud(tmp_path, peers=["a"], groups={group: 3}) as (zone, fra, ams):
        source = ams if group == "fra" else fra

        async def offers_the_group():
            stores = (await source.expect(200, "GET", "/v2/info/stores")).document()["stores"]
            return any(store["id"] == group for store in stores)

        await until(offers_the_group, WAIT_S)
        image = (await source.expect(201, "POST", "/v2/images", json=RAW)).document()
        headers = OCTETS | {"X-Image-Meta-Store": group}
        upload = source.expect(204, "PUT", image["file"], data=io.BytesIO(os.urandom(8 << 20)), headers=headers)
        await assert_metadata_go_first(zone, direction, upload)


async def request_copies(zone, api, paths, store):
    """Request `copy-image` for the images with these data paths. Return a function that says whether all have ended."""
    images = [path.removesuffix("/file") for path in paths]
    admin = {"X-Auth-Token": zone.cluster.wiring.admin_token(zone.gateway)}
    body = {"method": {"name": "copy-image"}, "stores": [store]}
    for image in images:
        await api.expect(202, "POST", f"{image}/import", json=body, headers=admin)

    async def have_succeeded():
        tasks = [(await api.document(f"{image}/tasks", headers=admin))["tasks"][0] for image in images]
        assert not [task["message"] for task in tasks if task["status"] == "failure"]
        return all(task["status"] == "success" for task in tasks)

    return have_succeeded


async def wait_until_carried(link, direction, size_bytes):
    goal = link.sent_bytes()[direction] + size_bytes

    async def is_reached():
        return link.sent_bytes()[direction] >= goal

    await until(is_reached, WAIT_S)


@pytest.mark.release
async def test_a_copy_into_another_zone_continues_by_itself_after_a_silent_outage(tmp_path):
    data = os.urandom(8 << 20)
    async with cloud(tmp_path, peers=["a"]) as (zone, fra, ams):
        path = await publish(fra, ams, data)
        zone.link.change(Profile(down_mbit_per_s=10, up_mbit_per_s=10, round_trip_ms=100))
        have_succeeded = await request_copies(zone, fra, [path], "ams")
        await wait_until_carried(zone.link, "up", len(data) // 2)
        zone.link.cut()
        await asyncio.sleep(25)
        assert not await have_succeeded()
        zone.link.heal()
        await until(have_succeeded, WAIT_S)
        assert zone.link.sent_bytes()["up"] < 1.4 * len(data)
        assert zone.wait_caught_up(WAIT_S), zone.summary()
        zone.link.cut()
        assert (await ams.expect(200, "GET", path)).body == data


@pytest.mark.release
async def test_parallel_copies_keep_most_of_what_a_thin_link_has_carried_before_an_outage(tmp_path):
    carried_bytes = 300_000
    async with cloud(tmp_path, peers=["a"]) as (zone, fra, ams):
        paths = [await publish(ams, fra, os.urandom(256 << 10)) for _ in range(4)]
        zone.link.change(Profile(down_mbit_per_s=0.256, up_mbit_per_s=0.256, round_trip_ms=600))
        have_succeeded = await request_copies(zone, fra, paths, "fra")
        await wait_until_carried(zone.link, "down", carried_bytes)
        zone.link.cut()
        await asyncio.sleep(25)
        admin = {"X-Auth-Token": zone.cluster.wiring.admin_token(zone.gateway)}
        metrics = (await fra.expect(200, "GET", "/metrics", headers=admin)).body.decode()
        kept = re.findall(r"(?m)^zonegw_interzone_received_bytes_total\S* (\S+)", metrics)
        assert sum(map(float, kept)) > 0.45 * carried_bytes
        zone.link.heal()
        await until(have_succeeded, WAIT_S)


@pytest.mark.release
@pytest.mark.parametrize("subject", ["writes", "changes"])
async def test_the_status_reports_a_load_above_the_link_until_it_ends(tmp_path, subject):
    async with cloud(tmp_path, peers=["a"]) as (zone, fra, ams):
        zone.link.change(replace(WORST, round_trip_ms=100, loss=0))
        for _ in range(600):
            await (fra if subject == "writes" else ams).expect(201, "POST", "/v2/images", json=large_properties(1))
            if "link" in (status := zone.status())["errors"]:
                break
            await asyncio.sleep(0.3)
        assert subject in status["errors"]["link"]
        assert 0 < status["link_received_bytes_per_s"] < 1.1 * WORST.bytes_per_s("down")

        async def is_shrinking():
            status = zone.status()
            return "link" not in status["errors"] and status["drain_estimate_s"] is not None

        await until(is_shrinking, WAIT_S)


@pytest.mark.release
async def test_commands_work_over_the_longest_and_narrowest_link(tmp_path):
    async with cloud(tmp_path) as (zone, _, _):
        zone.link.change(replace(WORST, loss=0))
        connection = ["--config", zone.cluster.wiring.registry, "--json"]
        peers = json.loads(run_in(zone, "-m", "raftreg.cli.main", "status", *connection))
        assert sorted(peer["role"] for peer in peers.values()) == ["follower", "follower", "leader"]
        assert json.loads(run_in(zone, "-m", "raftreg.cli.main", "id", "allocate", *connection))["first"]
