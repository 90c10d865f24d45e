"""Probes services while part of the cluster is impaired, and records the attempts for `validators.availability`.

The probes are independent of the run's workloads. By default their attempts overlap, so a request that is stuck at an
impaired process doesn't hide that the others serve.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import aiohttp

from chaos import config
from chaos.checker.validators.availability import EXPECTATION, PROBE
from chaos.workloads.data import upload
from chaos.workloads.image_set import create
from chaos.workloads.images_api import OCTETS
from chaos.workloads.recording import ZoneClient
from chaos.workloads.workload import RunContext
from raftreg.errors import RegistryError

_PROCESS = "probes"
# Several elections on a busy machine, and less than the 5 s that one dead name server adds to a lookup.
PAUSE_MAX_S = 4.0
# A gateway checks a store within 10 s of a failed write, and reports a commit after 10 s.
REPORT_MAX_S = 15.0
# A gateway responds after 30 s of a hung commit.
RESPONSE_MAX_S = 35.0
# Small against PAUSE_MAX_S, and little load beside the workloads.
_INTERVAL_S = 0.2


@dataclass(frozen=True)
class Probe:
    """A repeated test of one `service`, which may be unavailable for at most `pause_max_s`.

    `attempt` tries the service once, and returns whether it worked. With `overlaps`, attempts don't wait for each
    other.
    """

    service: str
    attempt: Callable[[], Awaitable[bool]]
    pause_max_s: float = PAUSE_MAX_S
    overlaps: bool = True

    async def run(self, site: RunContext, fault: str, duration_s: float) -> None:
        """Try the service repeatedly for `duration_s`, and record the attempts and the allowed pause in the history."""
        expected = {"fault": fault, "service": self.service, "pause_max_s": self.pause_max_s}
        expectation = site.history.invoke(_PROCESS, EXPECTATION, **expected)
        async with asyncio.TaskGroup() as attempts:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(duration_s):
                    while True:
                        attempt = attempts.create_task(self._record_attempt(site))
                        if not self.overlaps:
                            await asyncio.wait([attempt])
                        await asyncio.sleep(_INTERVAL_S)
            site.history.ok(expectation)

    async def _record_attempt(self, site: RunContext) -> None:
        operation = site.history.invoke(_PROCESS, PROBE, service=self.service)
        try:
            has_worked = await self.attempt()
        except (RegistryError, aiohttp.ClientError, OSError) as error:
            site.history.info(operation, code=type(error).__name__)
            return
        if has_worked:
            site.history.ok(operation)
        else:
            site.history.fail(operation)


def ids(site: RunContext) -> Probe:
    """Return a probe that allocates IDs at the registry, through each voter in turn."""
    voters = itertools.cycle(site.cluster.peers)

    async def attempt() -> bool:
        async with site.client(next(voters)) as client:
            await client.allocate_ids()
        return True

    return Probe("IDs from the registry", attempt)


def creates(site: RunContext, gateway: str) -> Probe:
    async def attempt() -> bool:
        async with _client(site, gateway) as zone:
            return await _create(zone) is not None

    return Probe(f"creates at {gateway}", attempt)


def uploads(site: RunContext, gateway: str) -> Probe:
    async def attempt() -> bool:
        async with _client(site, gateway) as zone:
            image = await _create(zone)
            return image is not None and await upload(zone, image, image.encode())

    return Probe(f"uploads at {gateway}", attempt)


def lists(site: RunContext, gateway: str, *, new_tokens: bool = False) -> Probe:
    """Return a probe that lists images. With `new_tokens`, each request makes the gateway call its Keystone."""

    async def attempt() -> bool:
        async with _client(site, gateway, token=uuid.uuid4().hex if new_tokens else None) as zone:
            return (await zone.request("GET", "/v2/images?limit=1")).status == 200

    return Probe(f"lists with {'new' if new_tokens else 'known'} tokens at {gateway}", attempt)


async def stage(site: RunContext, gateway: str) -> str | None:
    """Create an image with staged data, and return its UUID; None if that fails."""
    with contextlib.suppress(aiohttp.ClientError, OSError):
        async with _client(site, gateway) as zone:
            if (image := await _create(zone)) is not None:
                response = await zone.request("PUT", f"/v2/images/{image}/stage", data=image.encode(), headers=OCTETS)
                return image if response.status == 204 else None
    return None


def staged_data(site: RunContext, gateway: str, image: str) -> Probe:
    """Return a probe that succeeds while an image still has its staged data."""

    async def attempt() -> bool:
        async with _client(site, gateway) as zone:
            response = await zone.request("GET", f"/v2/images/{image}")
        return response.status == 200 and response.document()["status"] == "uploading"

    return Probe(f"staged data at {gateway}", attempt)


async def delete(site: RunContext, gateway: str, image: str) -> None:
    async with _client(site, gateway) as zone:
        await zone.record_request("delete", {"uuid": image}, "DELETE", f"/v2/images/{image}")


def write_responses(site: RunContext, gateway: str) -> Probe:
    """Return a probe that succeeds if a write gets any response, even a refusal or an unknown outcome."""

    async def attempt() -> bool:
        async with _client(site, gateway, timeout_s=RESPONSE_MAX_S) as zone:
            await zone.request("DELETE", f"/v2/images/{uuid.uuid4()}")
        return True

    return Probe(f"responses to writes at {gateway}", attempt, RESPONSE_MAX_S, overlaps=False)


def error_reports(site: RunContext, process: str, part: str) -> Probe:
    """Return a probe that succeeds if the status of one gateway process reports an error under the key `part`."""

    async def attempt() -> bool:
        status = await asyncio.to_thread(site.cluster.gateway_status, process)
        return status is not None and part in status["errors"]

    return Probe(f"reports of the error `{part}` by {process}", attempt, REPORT_MAX_S, overlaps=False)


def _client(
    site: RunContext, gateway: str, token: str | None = None, timeout_s: float = config.REQUEST_MAX_S
) -> ZoneClient:
    return ZoneClient(site.cluster, gateway, site.history, _PROCESS, token=token, timeout_s=timeout_s)


async def _create(zone: ZoneClient) -> str | None:
    """Create an image, and return its UUID if that was acknowledged."""
    created: list[str] = []
    await create(zone, str(uuid.uuid4()), created)
    return created[0] if created else None
