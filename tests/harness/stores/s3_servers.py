"""Real S3 servers on loopback, with the credentials of the tests' Swift: SeaweedFS, and Ceph's object gateway."""

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster.seaweed import configure, names, request_bucket
from tests.harness.registry import free_ports
from tests.harness.stores.swift_server import ACCOUNT, KEY, READER, USER
from tests.harness.web_servers import serving
from zonegw.config.stores import S3Config


@dataclass
class S3Server:
    url: str
    key_file: Path

    def _config(self, bucket: str) -> S3Config:
        keys = {"access_key": f"{ACCOUNT}:{USER}", "secret_key_file": self.key_file}
        return S3Config(name="test", endpoint=self.url, bucket=bucket, **keys)

    async def ask(self, method: str, bucket: str, **params: str) -> str:
        """Send a signed request for a bucket, and return the text of the response."""
        return await request_bucket(self._config(bucket), method, **params)

    async def names(self, bucket: str) -> list[str]:
        """Return the names of all objects and unfinished uploads in a bucket."""
        return await names(self._config(bucket))


@contextlib.contextmanager
def seaweed(directory: Path) -> Iterator[S3Server]:
    """Run SeaweedFS during the block. USER has all rights, and READER may only read and list."""
    users = {f"{ACCOUNT}:{USER}": ["Admin"], f"{ACCOUNT}:{READER}": ["Read", "List"]}
    port = functools.cache(lambda _name: free_ports(1)[0])
    with serving("weed", configure(directory, users, KEY, port), directory, port("s3")):
        yield S3Server(f"http://127.0.0.1:{port('s3')}", directory / "key")


@contextlib.contextmanager
def rgw(ceph, directory):
    """Run Ceph's object gateway during the block. READER has no rights in the buckets of USER."""
    (directory / "key").write_text(KEY)
    for user in (USER, READER):
        keys = (f"--access-key={ACCOUNT}:{user}", f"--secret={KEY}", "--max-buckets=0")
        ceph.run("radosgw-admin", "user", "create", f"--uid={user}", f"--display-name={user}", *keys)
    (port,) = free_ports(1)
    arguments = ["-d", "-c", str(ceph.conf), f"--rgw-frontends=beast endpoint=127.0.0.1:{port}"]
    arguments += ["--rgw-thread-pool-size=16", "--rgw-override-bucket-index-max-shards=1", "--rgw-enable-apis=s3"]
    with serving("radosgw", arguments, directory, port):
        yield S3Server(f"http://127.0.0.1:{port}", directory / "key")
