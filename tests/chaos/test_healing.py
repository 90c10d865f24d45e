"""Healing waits for a slow proxy and tries every link. A run whose healing failed ends with that reason."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos import config
from chaos.cluster import links
from chaos.cluster.links import LinkError, Links
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest
from chaos.cluster.wiring import Wiring
from chaos.faults import schedule
from chaos.faults.fault import Aim, Fault
from chaos.faults.known import faults
from chaos.scenarios import Plan, run
from chaos.workloads.workload import RunContext, Workload


class FakeLink:
    """A link as the client of Toxiproxy shows it. One that is `stuck` stays cut and keeps its toxics."""

    listen = "127.0.0.1:1"

    def __init__(self) -> None:
        self.enabled, self.stuck = True, False
        self._toxics: set[str] = set()

    @property
    def broken(self) -> bool:
        return not self.enabled or bool(self._toxics)

    def toxics(self) -> set[str]:
        return set(self._toxics)

    def add_toxic(self, name: str, **_: Any) -> None:
        self._toxics.add(name)

    def destroy_toxic(self, name: str) -> None:
        if not self.stuck:
            self._toxics.remove(name)

    def disable(self) -> None:
        self.enabled = False

    def enable(self) -> None:
        self.enabled = not self.stuck


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> dict[str, FakeLink]:
    """The links of a fake proxy, by name."""
    held: dict[str, FakeLink] = {}
    client = Mock()
    client.create = lambda upstream, name, listen: held.setdefault(name.removeprefix("run-"), FakeLink())
    client.get_proxy = lambda name: held[name.removeprefix("run-")]
    monkeypatch.setattr(links, "Toxiproxy", lambda: client)
    return held


@pytest.fixture
def cluster(proxy: dict[str, FakeLink], tmp_path: Path) -> Mock:
    """A cluster with real wiring and `Links`, and without processes."""
    wiring, made = Wiring(tmp_path), Links("127.0.0.1:1", "run")
    for name, upstream in wiring.link_upstreams().items():
        made.create(name, upstream)
    wiring.release()
    fake = Mock(links=made, wan={}, wiring=wiring, peers=wiring.peers, gateways=[*wiring.gateways])
    fake.zones = [*wiring.gateways.values()]
    fake.wait_leader.return_value = wiring.peers[0]
    return fake


class SlowCaller:
    """Replaces the thread of `Links`. Each call seems to take as long as two requests that Toxiproxy barely answers."""

    TAKES_S = 2 * 25.0

    def submit(self, act: Callable[[], object]) -> Mock:
        return Mock(Future, result=lambda timeout_s: act() if timeout_s > self.TAKES_S else Future().result(0))


LINK_FAULTS = faults(["bandwidth", "latency", "partition"])


@pytest.mark.parametrize("kind", LINK_FAULTS, ids=lambda kind: kind.name)
def test_healing_waits_for_a_proxy_that_removes_toxics_slowly(
    kind: type[Fault], cluster: Mock, proxy: dict[str, FakeLink], monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = kind()
    fault.aim(cluster, random.Random(1))
    fault.inject(cluster)
    assert any(link.broken for link in proxy.values())
    monkeypatch.setattr(links, "_CALLER", SlowCaller())
    fault.heal(cluster)
    assert not any(link.broken for link in proxy.values())


@pytest.mark.parametrize("kind", LINK_FAULTS, ids=lambda kind: kind.name)
def test_healing_tries_every_link_and_names_each_that_failed(
    kind: type[Fault], cluster: Mock, proxy: dict[str, FakeLink]
) -> None:
    fault = kind()
    fault.aim(cluster, random.Random(1))
    fault.inject(cluster)
    stuck = [name for name, link in proxy.items() if link.broken][::2]
    for name in stuck:
        proxy[name].stuck = True
    with pytest.raises(LinkError) as failed:
        fault.heal(cluster)
    assert [name for name, link in proxy.items() if link.broken] == stuck
    assert all(f"link {name} " in str(failed.value) for name in stuck)


@pytest.mark.parametrize("error", [LinkError("no answer"), OSError("no answer")], ids=repr)
def test_a_failed_healing_ends_the_run_at_once_with_its_reason(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = []

    class Healable(Fault):
        name = "healable"

        def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
            return Aim("nothing")

        def inject(self, cluster: ClusterUnderTest) -> None:
            events.append(f"injected {self.name}")

        def heal(self, cluster: ClusterUnderTest) -> None:
            events.append(f"healed {self.name}")

    class Stuck(Healable):
        name = "stuck"

        def heal(self, cluster: ClusterUnderTest) -> None:
            raise error

    class Blocked(Workload):
        name = "blocked"

        def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
            return [self._wait_for_ever()]

        async def _wait_for_ever(self) -> None:
            await asyncio.Event().wait()

    steps = [schedule.Step(number=n, faults=("healable", "stuck"), calm_s=0.0, lasts_s=0.0) for n in (1, 2)]
    monkeypatch.setattr(schedule, "steps", lambda *_: steps)
    monkeypatch.setattr(config, "GRACE_S", 0.0)  # a run that continues ends at `time_s`, and the test fails
    cluster = Mock()
    plan = Plan(tmp_path / "run", 1, 20.0, [Healable, Stuck], [Blocked])
    with pytest.raises(ClusterError, match=r"^healing stuck failed: \w+Error: no answer$"):
        asyncio.run(run(plan, made_by=lambda *_, **__: cluster))
    assert events == ["injected healable", "injected stuck", "healed healable"]
    assert [call[0] for call in cluster.method_calls] == ["start", "stop"]
