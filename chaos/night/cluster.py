"""The cluster of the night workload, with measurements of memory, Raft terms and the traffic between gateways."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path

from chaos import config
from chaos.cluster.ports import HOST, split
from chaos.cluster.processes import wait_until
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest, Shape
from raftreg.service.settings import literal

ZONE = "fra"
GATEWAY = "fra-1"
REMOTE_GATEWAY = "ams-1"
SHAPE = Shape(observers=0, zones=("ams", ZONE), groups=(ZONE,))


class NightCluster(ClusterUnderTest):
    """The cluster of the night workload, which has default settings and no proxy that would use CPU time.

    With `shared`, the gateways of the group share one data store.
    """

    def __init__(self, base: Path, *, shared: bool) -> None:
        super().__init__(base, SHAPE, proxied=False)
        self.shared_dir = base.resolve() / "shared" if shared else None
        self.peak_bytes: dict[str, int] = {}
        self.bytes_between_gateways = 0
        self._relays: dict[str, str] = {}

    def prepare(self) -> None:
        super().prepare()
        # Threads of HAProxy that log at the same moment drop lines, and the checker needs that of every failed upload.
        one_thread = self.base.resolve() / "one-thread.cfg"
        one_thread.write_text("global\n    nbthread 1\n", encoding="utf-8")
        self.groups[ZONE].balancer.process.command += ["-f", str(one_thread)]
        if self.shared_dir is not None:
            directory = self.shared_dir / "data"
            directory.mkdir(parents=True)
            entry = f'name = "default"\ntype = "filesystem"\ndirectory = {literal(str(directory))}\nshared = true\n'
            for peer in self.wiring.group_peers:
                with (self.wiring.gateway_dir(peer) / "zonegw.toml").open("a", encoding="utf-8") as file:
                    file.write(f"\n[[stores]]\n{entry}")

    def dialled(self) -> dict[str, str]:
        return super().dialled() | self._relays

    @contextlib.asynccontextmanager
    async def counting(self) -> AsyncIterator[None]:
        """Count the API traffic between the group's gateways during the block, by routing it through relays.

        Does nothing without a shared data store. Enter the block before the cluster starts.
        """
        with contextlib.ExitStack() as servers:
            for peer in self.wiring.group_peers if self.shared_dir else ():
                relay = functools.partial(self._relay, self.wiring.listen(f"group-api-{peer}"))
                server = await asyncio.start_server(relay, HOST, 0, backlog=config.PROXY_CONNECTIONS_PER_LINK_MAX)
                servers.callback(server.close)
                self._relays[f"group-api-{peer}"] = f"{HOST}:{server.sockets[0].getsockname()[1]}"
            yield

    async def _relay(self, upstream: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            responses, requests = await asyncio.open_connection(*split(upstream))
            await asyncio.gather(self._pass_on(reader, requests), self._pass_on(responses, writer))

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while chunk := await reader.read(config.PROXY_CHUNK_BYTES_MAX):
                self.bytes_between_gateways += len(chunk)
                writer.write(chunk)
                await writer.drain()

    def kill(self, *names: str) -> None:
        self.note_memory()
        super().kill(*names)

    def note_memory(self) -> None:
        """Update `peak_bytes` with the peak memory that each gateway and its child processes have used so far."""
        peaks = peak_memory()
        for name in self.gateway_processes:
            identity = self.processes[name].identity
            self.peak_bytes[name] = max(self.peak_bytes.get(name, 0), peaks.get(identity.pid, 0) if identity else 0)

    def terms(self) -> dict[str, int]:
        """Return the highest Raft terms of the group and of the registry. Raises ClusterError."""
        group = self.groups[ZONE]
        terms = dict[str, int]()

        def all_respond() -> bool:
            views = {"group": [*map(group.view, group.peers)], "registry": [*map(self.query_peer, self.peers)]}
            for name, statuses in views.items():
                if all(statuses):
                    terms[name] = max(status["term"] for status in statuses if status)
            return terms.keys() == views.keys()

        if not wait_until(all_respond, config.RECOVERY_MAX_S, config.POLL_S):
            raise ClusterError(f"a peer returns no status; not ready: {self.not_ready()}; see {self.base / 'logs'}")
        return terms

    def gateways_of_failed_uploads(self) -> dict[str, str]:
        """Return, by image UUID, the gateway that received each failed upload, from HAProxy's log of failed
        requests.
        """
        group = self.groups[ZONE]
        log = group.balancer.process.log.read_text(encoding="utf-8", errors="replace")
        lines = re.findall(r'/(?:gateway|unchecked)(\d) .*"PUT /v2/images/([\w-]+)/file', log)
        return {image: group.peers[int(number) - 1] for number, image in lines}


def peak_memory() -> dict[int, int]:
    """Return, by PID, the peak resident bytes of each process plus those of its running descendants; Linux only.

    It is an upper bound: mapped files count, shared pages count in each process, and the peaks need not coincide.
    """
    parents = {}
    own = {}
    for file in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if match := re.search(rb"(?s)\nPPid:\s*(\d+).*\nVmHWM:\s*(\d+) kB", (file / "status").read_bytes()):
                pid = int(file.name)
                parents[pid] = int(match[1])
                own[pid] = int(match[2]) * 1024
    totals: dict[int, int] = defaultdict(int)
    for pid, size in own.items():
        ancestor = pid
        while ancestor in parents:
            totals[ancestor] += size
            ancestor = parents[ancestor]
    return totals
