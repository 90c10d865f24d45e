"""A real S3 server on loopback: SeaweedFS in one process."""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path

from zonegw.config.limits import Limits
from zonegw.config.stores import S3Config
from zonegw.stores.connection import Request
from zonegw.stores.s3_connection import S3Connection


def configure(directory: Path, users: Mapping[str, list[str]], secret: str, port: Callable[[str], int]) -> list[str]:
    """Write SeaweedFS's configuration to `directory`, and return the arguments with which to run `weed` there.

    `users` maps each access key to its allowed actions. All share `secret`, which is also written to the file `key`.
    The S3 API listens on `port("s3")`.
    """
    identities = [
        {"name": name.rpartition(":")[2], "actions": actions, "credentials": [{"accessKey": name, "secretKey": secret}]}
        for name, actions in users.items()
    ]
    (directory / "users.json").write_text(json.dumps({"identities": identities}))
    (directory / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n")  # every bucket gets volumes
    (directory / "key").write_text(secret)
    options = {
        "ip": "127.0.0.1",
        "dir": ".",
        "master.telemetry": "false",
        "master.peers": "none",
        "volume.max": 1000,
        "volume.minFreeSpace": "100MiB",
        "filer.localSocket": "filer.sock",
        "s3": "true",
        "s3.config": "users.json",
        "s3.localSocket": "s3.sock",
        "s3.port.iceberg": 0,
    }
    for server in ("master", "volume", "filer", "s3"):
        options[f"{server}.port"] = port(server)
        options[f"{server}.port.grpc"] = port(f"{server}-grpc")
    return ["-logtostderr", "server", *(f"-{name}={value}" for name, value in options.items())]


async def request_bucket(bucket: S3Config, method: str, **params: str) -> str:
    """Send one S3 request that addresses the bucket itself instead of an object, and return the response body."""
    connection = S3Connection(bucket, Limits())
    try:
        return (await connection.read_body(Request(method, "", params=params))).decode()
    finally:
        await connection.close()


async def names(bucket: S3Config) -> list[str]:
    """Return the names of the bucket's objects and unfinished uploads, from the first page (1,000) of each listing."""
    return re.findall(
        "<Key>(.*?)</Key>", await request_bucket(bucket, "GET") + await request_bucket(bucket, "GET", uploads="")
    )
