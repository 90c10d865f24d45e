"""Runs a gateway of a `tests.harness.group.Group` as a process of an earlier release."""

import asyncio
import contextlib
import os
import subprocess
import sys

import aiohttp
import pytest

from tests.formats.site import source_of
from tests.harness.gateway import WAIT_S, plain_tokens
from tests.harness.registry import free_ports

PREVIOUS = "3cf2a91d"


def source_or_skip(commit, directory):
    """Return the source of a release, or skip the test in a checkout without history."""
    return source_of(commit, directory) or pytest.skip(f"the history of this checkout lacks {commit}")


class ReleaseGateway:
    """The clients of a gateway process."""

    def __init__(self, process, http, url, token):
        self.process = process
        self._http = http
        self._url = url
        self._token = token

    async def ask(self, method, path, headers=None, **options):
        """Return the status and the decoded body of a response."""
        headers = {"X-Auth-Token": self._token, **(headers or {})}
        async with self._http.request(method, self._url + path, headers=headers, **options) as response:
            return response.status, await (response.json() if "json" in response.content_type else response.read())

    async def until_answered(self, path):
        """Wait until a GET of `path` succeeds, and return its body."""
        async with asyncio.timeout(WAIT_S):
            while True:
                assert self.process.poll() is None, "the gateway has ended"
                with contextlib.suppress(aiohttp.ClientError):
                    status, body = await self.ask("GET", path)
                    if status == 200:
                        return body
                await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def release_gateway(zone, name, source):
    """Run the stopped gateway `name` of a group from `source`, and kill it at the end of the block."""
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    file = zone.file(name).with_name("process.toml")
    file.write_text(zone.file(name).read_text().replace("127.0.0.1:0", listen))
    command = [sys.executable, "-P", "-c", "import sys, zonegw.cli.main; sys.exit(zonegw.cli.main.main())"]
    process = subprocess.Popen([*command, "serve", "--config", file], env=os.environ | {"PYTHONPATH": str(source)})  # noqa: ASYNC220
    try:
        async with aiohttp.ClientSession() as http:
            yield ReleaseGateway(process, http, f"http://{listen}", plain_tokens(file.parent)["alice"])
    finally:
        process.kill()
        process.wait()
