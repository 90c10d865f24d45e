"""The zone fra as the unmodified OpenStack clients see it, online or partitioned."""

from __future__ import annotations

import contextlib
import dataclasses
import http.client
import os
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from chaos.cluster import processes
from chaos.cluster.cluster import Cluster
from chaos.cluster.ports import split
from tests.harness.clients.driving import Commands, Shell

# Timeout for everything that must happen, long enough for a busy machine.
SOON_S = 45.0
GATEWAY = "fra-1"
# How long a zone waits for data from a zone that does not answer.
FETCH_IDLE_S = 2
# Whole sectors, as a disk has.
DATA = os.urandom(586 * 512)


@dataclass(frozen=True)
class Person:
    """A user in fra: an administrator, or a tenant with a project."""

    project: str
    token: str


@dataclass(frozen=True)
class Place:
    """The zone fra as its tenants see it, and whether it can reach the registry."""

    cluster: Cluster
    url: str
    alice: Person
    bob: Person
    root: Person
    # Alice's images whose home is ams: one without data, one with data that fra never fetched.
    of_ams: str
    with_data: str
    cut_off: bool

    def ask(
        self, method: str, path: str, who: Person | None = None, body: str | None = None, **headers: str
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """Send a plain HTTP request, and return the response and its body. It shows details that the clients hide."""
        connection = http.client.HTTPConnection(*split(self.url.removeprefix("http://")), timeout=SOON_S)
        extra_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, body=body, headers={"X-Auth-Token": (who or self.alice).token} | extra_headers)
        response = connection.getresponse()
        content = response.read()
        connection.close()
        return response, content


@contextlib.contextmanager
def cut_off(place: Place) -> Iterator[Place]:
    """Partition fra during the block. Afterwards, assert that it drains all its writes and parks none."""
    # Outgoing packets are dropped, so a client that waited for the link would wait for long.
    place.cluster.isolate("fra", "blackhole")
    try:
        soon(lambda: status(place.cluster).get("state") == "degraded", "fra is degraded")
        yield dataclasses.replace(place, cut_off=True)
    finally:
        place.cluster.reconnect("fra")
    soon(lambda: status(place.cluster).get("state") == "online", "fra is online again")
    assert status(place.cluster)["queue_depth"] == 0
    assert status(place.cluster)["parked"] == 0, "the registry refused what the zone had acknowledged"


def status(cluster: Cluster) -> dict[str, object]:
    return cluster.gateway_status(GATEWAY) or {}


def soon(condition: Callable[[], bool], what: str) -> None:
    """Wait up to SOON_S for `condition`; `what` describes it in the failure."""
    assert processes.wait_until(condition, SOON_S), f"not within {SOON_S} s: {what}"


def glance_of(place: Place, shell: Shell, who: Person, *options: str) -> Commands:
    """Return the `glance` command for this user of the zone."""
    return Commands(shell, "glance", ("--os-image-url", place.url, "--os-auth-token", who.token, *options))


def openstack_of(place: Place, shell: Shell, who: Person, *, version: str = "2", **environment: str) -> Commands:
    """Return the `openstack` command for this user of the zone."""
    where = ("--os-auth-type", "admin_token", "--os-endpoint", f"{place.url}/v{version}", "--os-token", who.token)
    return Commands(shell, "openstack", (*where, "--os-image-api-version", version), environment)


def unique_name(name: str) -> str:
    """Return `name` with a random suffix, because the tests of a module share a zone."""
    return f"{name}-{uuid.uuid4().hex[:12]}"
