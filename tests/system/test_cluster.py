"""The development cluster: it starts, restarts on other ports with its data, and stops only its own processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import stat
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.checkout import RUN_DIR
from chaos.cluster import environment, processes, state_file
from chaos.cluster.cluster import Cluster
from chaos.cluster.readout import registry_images
from chaos.cluster.state_file import ClusterError
from tests.harness.process_cluster import MakeCluster

ROOT = Path(__file__).resolve().parents[2]
STORY_TIMEOUT_S = 420  # against hangs: the story has nine processes, and other tests share the cores


@pytest.mark.release
async def test_a_cluster_comes_back_on_other_ports_with_everything_that_it_held(make_cluster: MakeCluster) -> None:
    first = make_cluster(proxied=True)
    await asyncio.to_thread(first.start)
    async with first.client() as registry:
        attributes = {"name": "kept", "disk_format": "raw", "container_format": "bare", "owner": "demo"}
        image = await registry.create_image(uuid=str(uuid.uuid4()), attributes=attributes)
    urls = first.registry_urls
    await asyncio.to_thread(first.stop)
    assert not first.state_file.exists()
    again = Cluster(first.base)
    try:
        await asyncio.to_thread(again.start)
        assert again.registry_urls != urls
        async with again.client() as registry:
            assert [found["uuid"] for found in await registry_images(registry)] == [image["uuid"]]
    finally:
        await asyncio.to_thread(again.stop)


@pytest.mark.release
def test_the_state_file_says_where_everything_is_and_only_its_owner_may_read_it(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(proxied=True)
    cluster.start()
    state = json.loads(cluster.state_file.read_text())
    assert stat.S_IMODE(cluster.state_file.stat().st_mode) == 0o600
    assert len(state["registry"]) == 3
    assert set(state["zones"]) == {"ams", "fra"}
    names = [entry["name"] for entry in state["processes"]]
    assert names == [state_file.PROXY, "a", "b", "c", "ams-1", "fra-1"]
    assert len(state_file.running_processes(state)) == len(names)
    # A program that has only the state file stops them: gateways first, the proxy last.
    stopped = state_file.stop_remaining(cluster.state_file)
    assert set(stopped[:2]) == {"ams-1", "fra-1"}
    assert stopped[-1] == state_file.PROXY
    assert not any(process.running for process in cluster.processes.values())


@pytest.mark.slow
def test_a_peer_that_fails_to_start_is_named_with_its_log_and_nothing_is_left_running(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(gateways={})
    cluster.prepare()
    (cluster.wiring.peer_dir("b") / "store" / "data.mdb").write_bytes(b"no database" * 1000)
    with pytest.raises(ClusterError, match=r"(?s)b is not ready.*b\.log"):
        cluster.start()
    assert not any(process.running for process in cluster.processes.values())


@pytest.mark.slow
def test_a_voter_that_was_added_stops_with_its_cluster(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(peers=("a",), gateways={})
    cluster.start()
    cluster.add_voter("b")
    cluster.stop()
    assert {name: process.running for name, process in cluster.processes.items()} == {"a": False, "b": False}


def test_cutting_links_of_a_cluster_without_proxy_is_refused(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    with pytest.raises(ClusterError, match="proxied=True"):
        cluster.isolate("fra")


def test_two_programs_do_not_start_one_cluster(tmp_path: Path) -> None:
    with (
        state_file.cluster_lock(tmp_path / "lock"),
        pytest.raises(ClusterError, match="another program"),
        state_file.cluster_lock(tmp_path / "lock"),
    ):
        pass


@pytest.mark.slow
def test_an_interrupted_init_is_done_again(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(gateways={}, peers=("a",))
    cluster.wiring.registry.mkdir(parents=True)
    (cluster.wiring.registry / "ca.pem").write_text("half a file")
    cluster.start()
    assert cluster.leader() == "a"


@pytest.mark.timeout(2 * STORY_TIMEOUT_S)
@pytest.mark.needs("haproxy", "toxiproxy")
def test_the_story_runs_and_succeeds(story: subprocess.Popen[bytes]) -> None:
    output, _ = story.communicate(timeout=STORY_TIMEOUT_S)
    assert story.returncode == 0, output.decode()
    assert "images acknowledged" in output.decode()
    assert "The base image is downloaded in fra for the first time" in output.decode()
    assert "All 7 backups are downloaded in fra" in output.decode()


@pytest.mark.timeout(2 * STORY_TIMEOUT_S)
@pytest.mark.release
def test_a_story_that_is_ended_early_leaves_nothing_running(story: subprocess.Popen[bytes]) -> None:
    saved = RUN_DIR / "story" / "cluster.json"

    def is_up() -> bool:
        state = state_file.read_state(saved)
        return state is not None and len(state_file.running_processes(state)) >= 8  # peers, gateways, links

    assert processes.wait_until(is_up, STORY_TIMEOUT_S)
    state = state_file.read_state(saved)
    assert state is not None
    story.send_signal(signal.SIGTERM)
    output, _ = story.communicate(timeout=STORY_TIMEOUT_S)
    assert story.returncode == 128 + signal.SIGTERM, output.decode()
    assert state_file.running_processes(state) == []


@pytest.fixture
def story() -> Iterator[subprocess.Popen[bytes]]:
    """The story under way. It is ended with the test, since it holds a lock that the next one needs."""
    with subprocess.Popen(
        [sys.executable, "-m", "ops.story.__main__"],
        cwd=ROOT,
        env=environment.clean(os.environ) | {"ONCE": "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        yield process
        process.terminate()
