"""Installed releases, and a cluster whose processes and files are those of a release instead of this checkout."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.checkout import ROOT, commit
from chaos.cluster.cluster import Cluster
from chaos.cluster.groups.group import Group
from chaos.cluster.processes import ProcessError
from chaos.cluster.wiring import ADMIN, PROJECT, USER
from ops.dev import setup
from ops.package import release
from ops.package.release import BuildError, Skipped, run

# The newest commit in the table of releases, in docs/guide/upgrade.md.
PREVIOUS = "3cf2a91d"
ZONE = "fra"
GATEWAY = "fra-1"
# Only keys that every release has known: a new release must read the files of the previous one.
_GATEWAY_CONFIG = """\
zone = "{zone}"
gateway = "{gateway}"
data_dir = "data"
images = {{ listen = "{images}", trusted_proxies = {proxies} }}
interzone = {{ listen = "{interzone}", advertise = "https://{advertise}" }}
registry = {{ endpoints = {endpoints} }}
tls = {{ ca = "tls/ca.pem", cert = "tls/cert.pem", key = "tls/key.pem" }}
auth = {{ methods = ["tokens"], tokens_file = "../{gateway}/tokens.json" }}
"""
_GROUP_CONFIG = 'group = {{ directory = "group", raft_listen = "{raft}", api_listen = "{api}" }}\n'


@dataclass(frozen=True)
class Release:
    """A wheel that is installed in an environment of its own."""

    name: str
    python: Path

    def command(self, program: str, *arguments: object) -> list[str]:
        """Return the command line of `raftreg` or `zonegw`. With -I, the checkout in the working directory is not
        imported.
        """
        return [str(self.python), "-I", "-m", f"{program}.cli.main", *map(str, arguments)]

    def run(self, program: str, *arguments: object) -> str:
        """Run `raftreg` or `zonegw`, and return its output. Raises ProcessError."""
        try:
            return run(*self.command(program, *arguments))
        except BuildError as error:
            raise ProcessError(str(error)) from error


def install_current(directory: Path) -> Release:
    """Build and install the wheel of this checkout. Raises BuildError."""
    return Release(commit(), release.install(release.build_wheel(ROOT, directory), setup.LOCKS, directory / "env"))


def install_earlier(directory: Path, wanted: str | None) -> Release:
    """Install a wheel, or build that of a commit: by default of the previous release. Raises Skipped, BuildError.

    A commit gets its own locked dependencies, and a wheel those of this checkout.
    """
    if wanted and wanted.endswith(".whl"):
        return Release(Path(wanted).name, release.install(Path(wanted).resolve(), setup.LOCKS, directory / "env"))
    name, source, wheel = _build_commit(directory, wanted)
    return Release(name, release.install(wheel, source / setup.LOCKS.relative_to(ROOT), directory / "env"))


def build_earlier_package(directory: Path, wanted: str | None) -> tuple[Path, Path]:
    """Build the Debian package of a commit with that commit's own code, and return it and the source tree.

    Raises Skipped and BuildError.
    """
    _, source, wheel = _build_commit(directory, wanted)
    # The package takes its version from the first metadata on the path.
    code = "import pathlib, sys; sys.path[:0] = '.', sys.argv[1]; from ops.package import deb\n"
    code += "print(deb.build(*map(pathlib.Path, sys.argv[1:])))"
    return Path(run(sys.executable, "-I", "-c", code, wheel, directory, cwd=source).strip()), source


def _build_commit(directory: Path, wanted: str | None) -> tuple[str, Path, Path]:
    """Build the wheel of a commit, and return the commit, its source tree and the wheel."""
    name = wanted or PREVIOUS
    source = directory / "source"
    source.mkdir(parents=True)
    try:
        run("git", "archive", "--output", directory / "source.tar", name)
    except BuildError:
        reason = f"the history of this checkout lacks {name}; fetch it, or give a wheel with --previous"
        raise (BuildError if wanted else Skipped)(reason) from None
    run("tar", "-xf", directory / "source.tar", "-C", source)
    return name, source, release.build_wheel(source, directory)


class InstalledCluster(Cluster):
    """A cluster that the release `first` creates and runs: three peers, and one gateway in each zone.

    `settings` are added to each gateway's configuration. With `has_group`, ZONE has three gateways behind a balancer.
    The zone `distant` reaches the registry through links that can be cut (`distant_links`).
    """

    def __init__(
        self,
        base: Path,
        first: Release,
        *,
        has_group: bool = True,
        zones: tuple[str, ...] = (ZONE,),
        settings: str = "",
        distant: str | None = None,
    ) -> None:
        super().__init__(base, gateways={f"{zone}-1": zone for zone in zones}, groups={ZONE: 3} if has_group else None)
        self._distant = distant
        self.distant_links = [f"registry-{distant}-1-{peer}" for peer in self.peers] if distant else []
        self.first = first
        self._settings = settings

    def prepare(self) -> None:
        wiring = self.wiring
        listen = self.wiring.listen
        plan = [f"--peer={peer}={listen(f'raft-{peer}')},{listen(f'api-{peer}')}" for peer in self.peers]
        plan += [f"--gateway={gateway}={zone}" for gateway, zone in wiring.gateways.items()]
        self.raftreg("init", wiring.registry, *plan)
        if self._distant:
            self._start_links()
        for gateway in self.gateways:
            shared = wiring.gateway_dir(gateway)
            shared.mkdir(parents=True)
            for file, user, project, role in (("token", USER, PROJECT, "member"), ("admin-token", ADMIN, ADMIN, ADMIN)):
                options = ("--file", shared / "tokens.json", "--user", user, "--project", project, "--role", role)
                token = self.first.run("zonegw", "token", "create", *options).strip()
                (shared / file).write_text(token, encoding="utf-8")
            for name in wiring.processes_of(gateway):
                self._write_gateway(gateway, name)
        if wiring.groups:
            group = self.groups[ZONE] = _InstalledGroup(self)
            self.processes[group.balancer.process.name] = group.balancer.process
        for name in (*self.peers, *self.gateway_processes):
            self.install(name, self.first)

    def dialled(self) -> dict[str, str]:
        """Return the servers' own addresses: only the distant zone's gateway connects through the proxy."""
        return self.wiring.link_upstreams()

    def _write_gateway(self, gateway: str, name: str) -> None:
        path = self.wiring.gateway_dir(name)
        listen = self.wiring.listen
        is_grouped = self.wiring.gateways[gateway] in self.wiring.groups
        path.mkdir(exist_ok=True)
        run("cp", "-pR", self.wiring.registry / "gateways" / gateway / "tls", path)
        endpoints = self.registry_urls
        if self.wiring.gateways[gateway] == self._distant:
            upstreams = self.wiring.link_upstreams()
            endpoints = [f"https://{self.links.create(link, upstreams[link])}" for link in self.distant_links]
        text = _GATEWAY_CONFIG.format(
            zone=self.wiring.gateways[gateway], gateway=gateway, images=listen(f"images-{name}"),
            interzone=listen(f"interzone-{name}"), advertise=listen(f"interzone-{gateway}"),
            endpoints=json.dumps(endpoints),
            proxies=json.dumps(["127.0.0.1"] if is_grouped else []),
        )  # fmt: skip
        if is_grouped:
            text += _GROUP_CONFIG.format(raft=listen(f"group-raft-{name}"), api=listen(f"group-api-{name}"))
        (path / "zonegw.toml").write_text(text + self._settings, encoding="utf-8")

    def install(self, name: str, chosen: Release) -> None:
        """Let a stopped process run this release from its next start on."""
        if name in self.peers:
            path = self.wiring.peer_dir(name)
            self._add(name, chosen.command("raftreg", "serve", path), path)
        else:
            path = self.wiring.gateway_dir(name)
            self._add(name, chosen.command("zonegw", "serve", "--config", path / "zonegw.toml"), path / "data")

    def raftreg(self, *arguments: object, timeout_s: float = 60.0) -> str:
        return self.first.run("raftreg", *arguments)


class _InstalledGroup(Group):
    def __init__(self, cluster: InstalledCluster) -> None:
        super().__init__(cluster.wiring, GATEWAY, cluster.processes, cluster.start_process)
        self._release = cluster.first

    def zonegw(self, peer: str, *arguments: object) -> Any:
        config = self._wiring.gateway_dir(peer) / "zonegw.toml"
        return json.loads(self._release.run("zonegw", *arguments, "--json", "--config", config))
