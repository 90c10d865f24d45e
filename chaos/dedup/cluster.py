"""The cluster of the dedup workload: one zone is a group with file stores, the other a single gateway on SeaweedFS."""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path
from typing import Any

from chaos import config
from chaos.cluster import programs, seaweed
from chaos.cluster.cluster import READY_TIMEOUT_S
from chaos.cluster.ports import listens, split
from chaos.cluster.processes import Process, wait_until
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest, Shape
from raftreg.service.settings import literal
from zonegw.config.stores import S3Config

ON_FILES = "fra"
ON_S3 = "ams"
SHAPE = Shape(observers=0, zones=(ON_S3, ON_FILES), groups=(ON_FILES,))
# The name of the S3 server's process, of its address, and of the link to it.
S3 = "s3"
# Low enough that copies are in progress during most faults.
_BANDWIDTH_BYTES_PER_S = 512 << 10


class DedupCluster(ClusterUnderTest):
    """A cluster with deduplicating data stores: files in one zone, and S3 in the other.

    Each gateway has its own loop-mounted disk, if one can be mounted. Data caches are limited to one byte, so that they
    can't hide data that a data store has lost.
    """

    def __init__(self, base: Path, shape: Shape, *, gateway_limits: dict[str, Any], **options: Any) -> None:
        super().__init__(base, shape, gateway_limits=gateway_limits | {"data_cache_max_bytes": 1}, **options)
        self.bucket = S3Config(
            name="default",
            endpoint=f"http://{self.wiring.listen(S3)}",
            bucket="backups",
            access_key="zonegw",
            secret_key_file=base.resolve() / S3 / "key",
        )

    def prepare(self) -> None:
        super().prepare()
        self._start_s3()
        in_s3 = {
            "type": "s3",
            "endpoint": f"http://{self.links.create(S3, self.wiring.listen(S3))}",
            **{name: str(getattr(self.bucket, name)) for name in ("bucket", "access_key", "secret_key_file")},
        }
        for name in self.gateway_processes:
            directory = self.wiring.gateway_dir(name)
            store = in_s3 if self.zone_of(name) == ON_S3 else {"type": "filesystem", "directory": "data/data"}
            lines = ["", "[cache]", f"bandwidth_max_bytes_per_s = {_BANDWIDTH_BYTES_PER_S}"]
            lines += ["[[stores]]", 'name = "default"', "deduplicate = true"]
            lines += [f"{key} = {literal(value)}" for key, value in store.items()]
            with (directory / "zonegw.toml").open("a", encoding="utf-8") as file:
                file.write("\n".join(lines))
            if not self.small_disks.missing:
                self.small_disks.move_to_small_disk(directory, 2 * config.SMALL_DISK_BYTES)

    def _start_s3(self) -> None:
        program = programs.program("weed")
        if program is None:
            raise ClusterError("this workload needs SeaweedFS: make deps installs it")
        directory = self.base / S3
        users = {self.bucket.access_key: ["Admin"]}
        directory.mkdir()
        options = seaweed.configure(
            directory, users, secrets.token_hex(), lambda listener: split(self.wiring.listen(listener))[1]
        )
        server = Process(S3, [program, *options], log=self.base / "logs" / "s3.log", cwd=directory)
        self.processes[S3] = server
        server.start()
        self.save()
        wait_until(lambda: not server.running or listens(self.wiring.listen(S3)), READY_TIMEOUT_S)
        if not listens(self.wiring.listen(S3)):
            raise ClusterError(f"SeaweedFS does not listen. {server.ending()}")
        asyncio.run(seaweed.request_bucket(self.bucket, "PUT"))

    def stop(self) -> None:
        """Stop the cluster, but keep the contents of the gateways' disks, because they may explain a violation."""
        self.kill(*(name for name in (*self.gateway_processes, S3) if name in self.processes))
        try:
            for name in self.gateway_processes:
                self.small_disks.move_to_host(self.wiring.gateway_dir(name))
        finally:
            super().stop()
