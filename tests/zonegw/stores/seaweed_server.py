"""A real S3 server on loopback: SeaweedFS in one process, with the credentials of the tests' Swift."""

import contextlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.harness.registry import free_ports
from tests.harness.web_servers import serving
from tests.zonegw.stores.swift_server import ACCOUNT, KEY, READER, USER
from zonegw.config.limits import Limits
from zonegw.config.stores import S3Config
from zonegw.stores.connection import Request
from zonegw.stores.s3_connection import S3Connection


@dataclass
class Seaweed:
    url: str
    key_file: Path

    async def ask(self, method: str, bucket: str, **params: str) -> str:
        keys = {"access_key": f"{ACCOUNT}:{USER}", "secret_key_file": self.key_file}
        config = S3Config(name="test", endpoint=self.url, bucket=bucket, **keys)
        connection = S3Connection(config, Limits())
        try:
            return (await connection.document(Request(method, "", params=params))).decode()
        finally:
            await connection.close()

    async def names(self, bucket: str) -> list[str]:
        """The names of all objects and unfinished uploads."""
        return re.findall("<Key>(.*?)</Key>", await self.ask("GET", bucket) + await self.ask("GET", bucket, uploads=""))


@contextlib.contextmanager
def seaweed(directory: Path) -> Iterator[Seaweed]:
    users = [
        {"name": name, "actions": actions, "credentials": [{"accessKey": f"{ACCOUNT}:{name}", "secretKey": KEY}]}
        for name, actions in ((USER, ["Admin"]), (READER, ["Read", "List"]))
    ]
    (directory / "users.json").write_text(json.dumps({"identities": users}))
    (directory / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n")  # every bucket gets volumes
    (directory / "key").write_text(KEY)
    options = {
        "ip": "127.0.0.1", "dir": ".", "master.telemetry": "false", "master.peers": "none", "volume.max": 1000,
        "volume.minFreeSpace": "100MiB", "filer.localSocket": "filer.sock", "s3": "true", "s3.config": "users.json",
        "s3.localSocket": "s3.sock", "s3.port.iceberg": 0,
    }  # fmt: skip
    for server in ("master", "volume", "filer", "s3"):
        options[f"{server}.port"], options[f"{server}.port.grpc"] = free_ports(2)
    arguments = ["-logtostderr", "server", *(f"-{name}={value}" for name, value in options.items())]
    with serving("weed", arguments, directory, options["s3.port"]):
        yield Seaweed(f"http://127.0.0.1:{options['s3.port']}", directory / "key")
