"""An installation whose processes run the source of any release. It is used through commands and HTTP only."""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tomllib

import aiohttp

from chaos.checkout import ROOT
from raftreg.client import Client, client_ssl_context
from tests.harness.gateway import FORMATS, OCTETS, WAIT_S
from tests.harness.registry import free_ports

_GATEWAY = """\
zone = "fra"
gateway = "fra-1"
data_dir = "data"
images = {{ listen = "{listen}" }}
registry = {{ endpoints = {endpoints} }}
tls = {{ ca = "tls/ca.pem", cert = "tls/cert.pem", key = "tls/key.pem" }}
auth = {{ methods = ["tokens"], tokens_file = "tokens.json" }}
deletion = {{ delay_h = 24 }}
"""


def source_of(commit, directory):
    """The files of a commit; None if the history of this checkout lacks it."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        return None
    directory.mkdir()
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    # Backups and the status name the release by its installed metadata.
    version = tomllib.loads((directory / "pyproject.toml").read_text())["project"]["version"]
    (metadata := directory / f"raftreg-{version}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Name: raftreg\nVersion: {version}\n")
    # The releases 0.1.0 import this library for S3, which no site here uses, and today's environment lacks.
    (directory / "obstore").mkdir()
    for name in ("__init__", "exceptions", "store"):
        (directory / f"obstore/{name}.py").write_text("BaseError = S3Store = NotImplementedError\n")
    return directory


def data_of(name):
    return f"the data of {name}".encode()


class Site:
    """Peers below `registry`, and the gateway `fra`. Commands and new processes run the release in `source`."""

    def __init__(self, directory, source, peers, http, options=()):
        self.directory, self.source, self.peers, self._http = directory, source, peers, http
        self._addresses, self.processes = {}, {}
        self.urls = {peer: f"https://{self.address(peer)}" for peer in peers}
        voters = [f"--peer={peer}={self.address(f'raft {peer}')},{self.address(peer)}" for peer in peers]
        self.run("raftreg", "init", "registry", *voters, "--gateway=fra-1=fra", "--offline", *options)
        shutil.copytree(directory / "registry/gateways/fra-1/tls", directory / "fra/tls")
        text = _GATEWAY.format(listen=self.address("fra"), endpoints=json.dumps([*self.urls.values()]))
        (directory / "fra/zonegw.toml").write_text(text)
        self.token = self.run("zonegw", "token", "create", "--user=root", "--project=demo", "--role=admin").split()[0]
        self.tls = client_ssl_context(
            *(directory / f"registry/clients/operator/tls/{name}.pem" for name in ("ca", "cert", "key"))
        )

    def address(self, name):
        if name not in self._addresses:
            self._addresses[name] = f"127.0.0.1:{free_ports(1)[0]}"
        return self._addresses[name]

    def _process(self, program, *arguments, **options):
        module = f"{program}.cli.main" if (self.source / program / "cli").is_dir() else f"{program}.cli"
        files = {"PYTHONPATH": str(self.source), "RAFTREG_CONFIG": "registry", "ZONEGW_CONFIG": "fra/zonegw.toml"}
        command = [sys.executable, "-c", f"import sys, {module}; sys.exit({module}.main())", *arguments]
        return subprocess.Popen(command, cwd=self.directory, env=os.environ | files, text=True, **options)

    def run(self, *command):
        with self._process(*command, stdout=subprocess.PIPE) as process:
            printed = process.stdout.read()
        assert process.returncode == 0, (command, printed)
        return printed

    def client(self):
        return Client([*self.urls.values()], ssl=self.tls, deadline_s=WAIT_S)

    async def start(self, *names):
        for name in names:
            command = ("zonegw", "serve") if name == "fra" else ("raftreg", "serve", f"registry/{name}")
            self.processes[name] = self._process(*command)
        for name in names:
            await self.until(name, lambda status: "state" in status or (status["leader"] and not status["recovering"]))

    def stop(self, *names):
        for process in [self.processes.pop(name) for name in names]:
            process.terminate()
            process.wait(WAIT_S)

    async def ask(self, name, method, path, headers=None, **options):
        url = self.urls.get(name, f"http://{self.address(name)}") + path
        headers = {"X-Auth-Token": self.token, **(headers or {})}
        async with self._http.request(method, url, headers=headers, ssl=self.tls, **options) as answer:
            return await (answer.json() if "json" in answer.content_type else answer.text())

    async def until(self, name, holds):
        """Wait for a status of a process."""
        async with asyncio.timeout(WAIT_S):
            while True:
                assert self.processes[name].poll() is None, f"{name} has ended"
                with contextlib.suppress(aiohttp.ClientError):
                    if holds(await self.ask(name, "GET", f"/{'zonegw' if name == 'fra' else 'registry'}/v1/status")):
                        return
                await asyncio.sleep(0.1)

    async def drained(self):
        await self.until("fra", lambda status: status["state"] == "online" and not status["queue_depth"])

    async def upload(self, name):
        image = await self.ask("fra", "POST", "/v2/images", json={"name": name, **FORMATS})
        await self.ask("fra", "PUT", image["file"], OCTETS, data=data_of(name))
        return image


@contextlib.asynccontextmanager
async def site(directory, source, peers="a", options=(), late=""):
    """A running site that the release in `source` has created. `options` are for `raftreg init`.

    The peers in `late` are not started.
    """
    directory.mkdir()
    async with aiohttp.ClientSession(raise_for_status=True, connector=aiohttp.TCPConnector(force_close=True)) as http:
        made = Site(directory, source, peers, http, options)
        try:
            await made.start(*(peer for peer in peers if peer not in late), "fra")
            await made.drained()
            yield made
        finally:
            for process in made.processes.values():
                process.kill()
                process.wait()
