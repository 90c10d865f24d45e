"""`fuzz`: N generated inputs (100,000) over all listeners of a registry and a zone, and for backups.

SEED repeats the choices of a run. Nothing may crash, answer with an undocumented error, or refuse a request and carry
it out; nothing that a gateway accepted may end in its dead-letter queue.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import secrets
import ssl
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import aiohttp

from chaos.cluster.cluster import Cluster
from chaos.cluster.state_file import write_private
from chaos.fuzz import parts, raw_bytes, session_operations
from chaos.fuzz.findings import Findings
from chaos.fuzz.http_listener import HttpListener
from chaos.fuzz.openapi_requests import Requests
from chaos.workloads.images_api import ImagesApi
from ops.soak.outcome import Outcome
from ops.soak.peers import running
from raftreg.client.client import Client
from raftreg.config import TlsFiles
from raftreg.credentials.certificates import Subject, api_client_context, client_context, issue, load_authority
from raftreg.links.frames import PROTOCOL
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.storage.identity import read_identity
from zonegw.identity import static_tokens as auth

INPUTS = 100_000
# Shares of the inputs. Those for listeners take most of the time.
REGISTRY = 0.12
IMAGES = 0.12
INTERZONES = 0.02
SESSIONS = 0.02
RAW = 0.02
PARTS = {"apply": 0.2, "feed": 0.15, "frames": 0.2, "snapshots": 0.05, "backups": 0.1}
# What a problem's command repeats.
PART_INPUTS_MAX = 5000
PROGRESS_S = 30.0
# The registry keeps 200,000 changes, which are compared with the refused requests after every round.
ROUND = 100_000
DRAINED_MAX_S = 120.0
LOGGED_CHARS_MAX = 2500
GATEWAY = "ams-1"
ZONE = "ams"
# These responses have no end.
FEED = "GET /registry/v1/changes"
# The listener for other gateways has no document of its own.
DATA_KEYS = {"enum": [f"{number:032x}" for number in range(20)]}
INTERZONE_DATA = {"name": "key", "in": "path", "required": True, "schema": DATA_KEYS}
INTERZONE: Mapping[str, Any] = {
    "paths": {
        "/zonegw/v1/ready": {"get": {"responses": {"200": {}}}},
        "/zonegw/v1/data/{key}": {
            "parameters": [INTERZONE_DATA],
            "get": {"responses": {"200": {}, "206": {}, "403": {}, "416": {}, "503": {}}},
            "delete": {"responses": {"204": {}, "403": {}, "409": {}, "503": {}}},
            "put": {
                "requestBody": {"content": {"application/octet-stream": {}}},
                "parameters": [
                    {"name": "X-Zonegw-Image", "in": "header", "schema": {"type": "string", "format": "uuid"}},
                    {"name": "X-Zonegw-Store", "in": "header", "schema": {"type": "string"}},
                ],
                "responses": {"201": {}, "403": {}, "409": {}, "503": {}, "507": {}},
            },
        },
    }
}
# It removes the changes that are compared with the refused requests.
COMPACT = "POST /registry/v1/compact"


async def run(count: int = INPUTS) -> Outcome:
    seed = int(os.environ.get("SEED") or secrets.randbelow(10**9))
    print(f"fuzz: seed {seed}", flush=True)
    findings = Findings()
    chance = random.Random(seed)
    progress = asyncio.create_task(_report_progress(findings, count))
    # Processes of lower priority use what the listeners leave.
    pool = ProcessPoolExecutor(os.cpu_count(), get_context("spawn"), os.nice, (5,))
    try:
        parts = asyncio.create_task(_fuzz_parts(pool, count, findings, random.Random(seed)))
        await _fuzz_listeners(count, findings, chance)
        await parts
    finally:
        progress.cancel()
        pool.shutdown(wait=False, cancel_futures=True)
    figures: dict[str, Any] = {"seed": seed, "inputs": sum(findings.inputs.values()), **dict(findings.inputs)}
    responses = {key: times for key, times in findings.statuses.items() if key.split()[1].isdecimal()}
    figures["accepted"] = sum(times for key, times in responses.items() if key.split()[1] < "300")
    figures["server_errors"] = [f"{key} {times}" for key, times in responses.items() if key.split()[1] >= "500"]
    return Outcome("fuzz", figures, list(findings.problems.values()))


async def _report_progress(findings: Findings, count: int) -> None:
    """Say how far the run is, and name each new problem, so that a run that is interrupted doesn't lose it."""
    began = time.monotonic()
    named = 0
    while True:
        await asyncio.sleep(PROGRESS_S)
        done = sum(findings.inputs.values())
        problems = len(findings.problems)
        for problem in list(findings.problems.values())[named:]:
            print(f"fuzz: {problem}", flush=True)
        named = problems
        print(f"fuzz: {done} of {count} inputs, {problems} problems, {time.monotonic() - began:.0f} s", flush=True)


async def _fuzz_parts(pool: Executor, count: int, findings: Findings, chance: random.Random) -> None:
    """Try the parts that need no listener, in other processes."""

    async def check_part(part: str, seed: int, inputs: int) -> None:
        findings.add(await asyncio.get_running_loop().run_in_executor(pool, parts.check, part, seed, inputs))

    async with asyncio.TaskGroup() as group:
        for part, share in PARTS.items():
            for left in range(round(count * share), 0, -PART_INPUTS_MAX):
                group.create_task(check_part(part, chance.getrandbits(32), min(left, PART_INPUTS_MAX)))


async def _fuzz_listeners(count: int, findings: Findings, chance: random.Random) -> None:
    async with _watched_cluster(findings, gateways_run=False) as cluster:
        async with cluster.client() as client:  # before a generated request puts the gateway into another zone
            await client.register_zone(ZONE, all_projects=True)
            await client.register_gateway(ZONE, GATEWAY, "")
        for share in _rounds(count):
            await _fuzz_registry(cluster, round(share * REGISTRY), findings, chance)
            await _fuzz_sessions(cluster, round(share * SESSIONS), findings, chance)
    # Another registry: the operator's requests above seal the blocks of gateways.
    async with _watched_cluster(findings, gateways_run=True) as cluster:
        for share in _rounds(count):
            await _fuzz_images(cluster, round(share * IMAGES), findings, chance)
            await _fuzz_interzone(cluster, round(share * INTERZONES), findings, chance)
            await _fuzz_raw_bytes(cluster, round(share * RAW), findings, chance)


def _rounds(count: int) -> Iterator[int]:
    for start in range(0, count, ROUND):
        yield min(ROUND, count - start)


@contextlib.asynccontextmanager
async def _watched_cluster(findings: Findings, *, gateways_run: bool) -> AsyncIterator[Cluster]:
    """Run one peer and one gateway. After the block, report each process that has ended or logged an exception."""
    async with running(gateways={GATEWAY: ZONE}, peers=("a",), gateways_run=gateways_run) as cluster:
        started = [process for process in cluster.processes.values() if process.running]
        yield cluster
        for process in started:
            name = process.name
            if not process.running:
                findings.report(f"{name} ended", process.ending())
            log = process.log.read_text(encoding="utf-8", errors="replace")
            if "Traceback" in log:
                at = log.index("Traceback")
                findings.report(f"{name} traceback", f"{name} logged {log[max(0, at - 300) : at + LOGGED_CHARS_MAX]}")


async def _fuzz_registry(cluster: Cluster, count: int, findings: Findings, chance: random.Random) -> None:
    """Send requests to the registry's API as an operator and as a gateway."""
    registry = cluster.wiring.registry
    async with contextlib.AsyncExitStack() as stack:
        callers = {
            name: await stack.enter_async_context(_session(registry / place / "tls"))
            for name, place in (("operator", "clients/operator"), ("gateway", f"gateways/{GATEWAY}"))
        }
        url = cluster.url("a")
        async with callers["operator"].get(f"{url}/registry/v1/openapi.json") as response:
            requests = Requests(await response.json(), chance, (COMPACT,))
        listener = HttpListener("registry", url, callers, requests, findings, chance, endless=(FEED,))
        async with cluster.client() as client:
            began = (await client.status())["revision"]
            await listener.send(count)
            await _check_refusals(client, began, listener.refused, findings)


async def _check_refusals(client: Client, after: int, refused: Mapping[str, str], findings: Findings) -> None:
    """Report each change in the feed that a refused request has made."""
    status = await client.status()
    async with contextlib.aclosing(client.changes(f"{status['epoch']}.{after}")) as messages:
        async for message in messages:
            if message["type"] == "change":
                request = refused.get(str(message["actor"].get("request_id")))
                if request is not None:
                    findings.report("refused", f"a refused request made the change {message!r:.600}: {request}")
            if int(message["cursor"].partition(".")[2]) >= status["revision"]:
                return


async def _fuzz_images(cluster: Cluster, count: int, findings: Findings, chance: random.Random) -> None:
    """Send requests to the Images API by a member, an administrator, and without a token."""
    zone = cluster.zones[ZONE]
    file = cluster.wiring.gateway_dir(GATEWAY)
    if not (file / "admin").exists():
        write_private(
            file / "admin", auth.create_token(file / "tokens.json", user="root", project="ops", roles=["admin"])
        )
    tokens = {"member": zone.token, "admin": (file / "admin").read_text(), "nobody": "unknown"}
    async with contextlib.AsyncExitStack() as stack:
        callers = {
            name: await stack.enter_async_context(aiohttp.ClientSession(headers={"X-Auth-Token": token}))
            for name, token in tokens.items()
        }
        async with callers["member"].get(f"{zone.url}/zonegw/v1/openapi.json") as response:
            requests = Requests(await response.json(), chance)
        listener = HttpListener("images", zone.url, callers, requests, findings, chance)
        async with cluster.client() as client, ImagesApi(zone) as api:
            began = (await client.status())["revision"]
            await listener.send(count)
            status = await _wait_drained(api)
            if status["parked"]:
                findings.report("parked", f"{status['parked']} accepted writes were refused by the registry")
            await _check_refusals(client, began, listener.refused, findings)


async def _fuzz_interzone(cluster: Cluster, count: int, findings: Findings, chance: random.Random) -> None:
    """Send requests with a gateway's certificate to the listener for other zones."""
    async with _session(cluster.wiring.registry / "gateways" / GATEWAY / "tls") as session:
        url = f"https://{cluster.wiring.listen(f'interzone-{GATEWAY}')}"
        requests = Requests(INTERZONE, chance)
        await HttpListener("interzone", url, {"gateway": session}, requests, findings, chance).send(count)


async def _wait_drained(api: ImagesApi) -> Mapping[str, Any]:
    async with asyncio.timeout(DRAINED_MAX_S):
        while True:
            status = await api.status()
            if (status["state"], status["queue_depth"]) == ("online", 0):
                return status
            await asyncio.sleep(0.1)


async def _fuzz_sessions(cluster: Cluster, count: int, findings: Findings, chance: random.Random) -> None:
    """Send operations in a session of the gateway, which does not run."""
    directory = cluster.wiring.registry / "gateways" / GATEWAY / "tls"
    async with Client([cluster.url("a")], ssl=api_client_context(_files(directory))) as client:
        await session_operations.send(client, GATEWAY, ZONE, count, findings, chance)


async def _fuzz_raw_bytes(cluster: Cluster, count: int, findings: Findings, chance: random.Random) -> None:
    """Send raw bytes to every listener, with and without a certificate."""
    wiring = cluster.wiring
    gateway = client_context(_files(wiring.registry / "gateways" / GATEWAY / "tls"))
    observer = client_context(_observer_tls(cluster))
    identity = read_identity(wiring.peer_dir("a"))
    hello = {
        "type": "hello", "protocol": PROTOCOL, "cluster_id": identity.cluster_id, "epoch": identity.epoch,
        "level": FEATURE_LEVEL, "incarnation": 1, "members_index": 0, "address": "",
        "membership_generation": identity.membership_generation, "voters": [*identity.peers], "previous_voters": [],
        "store_id": "x", "term": 1, "last_index": 1, "recovering": False, "recovered": None, "last_log_term": 1,
    }  # fmt: skip
    contexts: Mapping[str, Sequence[ssl.SSLContext | None]] = {
        "raft-a": [None, gateway, observer, observer], "api-a": [None, gateway, gateway], f"images-{GATEWAY}": [None],
        f"interzone-{GATEWAY}": [None, gateway, gateway],
    }  # fmt: skip
    for name, chosen in contexts.items():
        await raw_bytes.send(name, wiring.listen(name), chosen, hello, count // len(contexts), findings, chance)


def _observer_tls(cluster: Cluster) -> TlsFiles:
    """Return the certificate of an observer that does not exist. A peer handles its messages."""
    directory = cluster.base / "observer"
    if directory.exists():
        return _files(directory)
    return issue(load_authority(cluster.wiring.registry), Subject("observer", "observer"), directory)


@contextlib.asynccontextmanager
async def _session(directory: Path) -> AsyncIterator[aiohttp.ClientSession]:
    connector = aiohttp.TCPConnector(ssl=client_context(_files(directory)))
    async with aiohttp.ClientSession(connector=connector) as session:
        yield session


def _files(directory: Path) -> TlsFiles:
    return TlsFiles(*(directory / f"{name}.pem" for name in ("ca", "cert", "key")))
