"""Addresses, links and configuration files of a cluster.

A peer or gateway listens on its own port. In a proxied cluster, others connect through a link. Most links serve one
pair of processes, so that one direction of one pair can be cut:

    raft-A-B       the Raft connection of peer or observer A to peer B
    api-A-B        peer A forwards writes to peer B
    registry-G-B   requests of gateway G to peer B
    interzone-G    other zones read image data from gateway G
    monitoring-P   Prometheus scrapes the peer or gateway P, if the cluster is monitored

The gateways of a group are one gateway G for the registry and for other zones, and G's listeners are those of their
balancer. Their addresses are in the group's log, the same for all that connect, so each peer P has only two links:

    group-raft-P   the Raft connections of the other peers to P
    group-api-P    the other peers forward writes to P and exchange image data with it

A zone or observer can also be a remote site, behind a packet-level link (`chaos.cluster.wan`). The proxy stays in the
registry's network. Traffic of the site's clients, and within its group, does not cross the packet-level link.
"""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from string import ascii_lowercase
from typing import Any

from chaos.cluster.disturbances import NAME_IN_DNS
from chaos.cluster.links import Links
from chaos.cluster.ports import HOST, Reservation, split
from chaos.cluster.processes import ProcessError, run_module
from chaos.cluster.state_file import write_private
from chaos.cluster.wan.link import CORE_HOST, CORE_LAN_HOST, WanLink
from raftreg import config as registry_config
from raftreg.service.settings import to_toml
from zonegw.config import gateway as gateway_config
from zonegw.identity import static_tokens as auth

PEERS = ("a", "b", "c")
GATEWAYS: Mapping[str, str] = {"ams-1": "ams", "fra-1": "fra"}
OPERATOR = "operator"
# The same tenant in all zones: an image that it creates in one zone is visible in the others.
USER = "demo"
PROJECT = "demo"
ROLES = ["member"]
ADMIN = "admin"
INIT_TIMEOUT_S = 120
# ops/deploy/haproxy.cfg has server lines for this many gateways.
GROUP_SIZE_MAX = 3
# What `zonegw init` writes beside addresses and paths. The built-in defaults are those of earlier releases.
INIT_IMAGE_SETTINGS: Mapping[str, Any] = {"stale_reads": True, "hold_public": True}


class WiringError(Exception):
    """The files of the cluster can't be written. The message contains the reason."""


@dataclass
class Wiring:
    """The layout of one cluster in `base`: it reserves the addresses, and writes the configuration files.

    base/registry/         made by `raftreg init`: authority, peers, observers, certificates
    base/gateways/NAME/    zonegw.toml, tokens.json, token, admin-token, data/

    `groups` has the number of gateways by zone, for zones that are groups. The peers of gateway fra-1 are fra-1a,
    fra-1b and so on. Each has a directory with zonegw.toml, group/ and data/; that of fra-1 has only the tokens.

    With `by_name`, the addresses of links have a host name. `keystones` has the table [auth.keystone] of each zone that
    uses Keystone. If the cluster `is_monitored`, each process has a `monitoring.listen`. `deletion_rules` is the
    gateways' table [deletion].
    """

    base: Path
    peers: Sequence[str] = PEERS
    gateways: Mapping[str, str] = field(default_factory=lambda: dict(GATEWAYS))
    peer_limits: Mapping[str, Any] = field(default_factory=dict)
    gateway_limits: Mapping[str, int | float] = field(default_factory=dict)
    peer_timing: Mapping[str, float] = field(default_factory=dict)
    observers: Sequence[str] = ()
    groups: Mapping[str, int] = field(default_factory=dict)
    group_rules: Mapping[str, Any] = field(default_factory=dict)
    stores: Sequence[Mapping[str, Any]] = ()
    image_settings: Mapping[str, Any] = field(default_factory=dict)
    wan: Mapping[str, WanLink] = field(default_factory=dict)
    by_name: bool = False
    keystones: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    is_monitored: bool = False
    deletion_rules: Mapping[str, float] = field(default_factory=dict)
    _ports: dict[str, Reservation] = field(default_factory=dict)

    def processes_of(self, gateway: str) -> list[str]:
        """Return the process names behind a gateway's name: the peers of its group, or only the name itself."""
        size = self.groups.get(self.gateways[gateway], 0)
        return [f"{gateway}{letter}" for letter in ascii_lowercase[:size]] or [gateway]

    def gateway_of(self, name: str) -> str:
        """Return the name that the registry has for a gateway or for a peer of a group."""
        return name if name in self.gateways else name[:-1]

    @property
    def group_peers(self) -> list[str]:
        """The process names of all gateways that are part of a group."""
        return [name for gateway in self.gateways for name in self.processes_of(gateway) if name != gateway]

    def listen(self, name: str) -> str:
        """Return the address of a listener such as `raft-PEER` or `images-GATEWAY`. The first call reserves its
        port.
        """
        if name not in self._ports:
            self._ports[name] = self._reserve(name)
        return self._ports[name].address

    def _reserve(self, listener: str) -> Reservation:
        kind, _, owner = listener.removeprefix("group-").partition("-")
        link = self._wan_link_of(owner)
        if link is None:
            return Reservation(CORE_HOST if self.wan else HOST)
        with link.namespace.entered():
            return Reservation(link.host if kind == "interzone" else link.lan_host)

    def _wan_link_of(self, name: str) -> WanLink | None:
        """Return the packet-level link that a gateway or observer is behind; None if it is not at a remote site."""
        site = self.gateways.get(self.gateway_of(name), name)
        return self.wan.get(site)

    def launcher(self, name: str) -> list[str]:
        """Return the command prefix that runs a process in its remote site's network namespace; empty for other
        processes.
        """
        link = self._wan_link_of(name)
        return link.namespace.launcher if link else []

    def release(self) -> None:
        """Release all ports."""
        for port in self._ports.values():
            port.release()
        self._ports.clear()

    @property
    def registry(self) -> Path:
        return self.base / "registry"

    def peer_dir(self, peer: str) -> Path:
        return self.registry / peer

    def gateway_dir(self, gateway: str) -> Path:
        return self.base / "gateways" / gateway

    def operator_tls(self) -> registry_config.TlsFiles:
        """Return the paths of the TLS files with which the operator connects to the registry."""
        return _tls(self.registry / "clients" / OPERATOR / "tls")

    def write(self, links: Links | None) -> None:
        """Initialise the registry if it is new, create the proxy's links, and write all configuration files."""
        if any(not 1 <= size <= GROUP_SIZE_MAX for size in self.groups.values()):
            raise WiringError(f"a group must have 1 to {GROUP_SIZE_MAX} gateways, not {dict(self.groups)}")
        if any((self.gateway_dir(peer) / "group").exists() for peer in self.group_peers):
            raise WiringError(
                f"the Raft log of a group in {self.base} has the addresses of an earlier run: remove that directory"
            )
        if not (self.base / "initialised").exists():
            self._initialise()
        for observer in self.observers:
            if not self.peer_dir(observer).exists():
                self._raftreg("observer", "add", str(self.registry), f"{observer}={self.listen(f'api-{observer}')}")
        dialled = self._create_links(links)
        self.write_peers(dialled)
        for gateway in self.gateways:
            self._write_gateway(gateway, dialled)

    def write_peers(self, dialled: Mapping[str, str]) -> None:
        """Write the configurations of peers and observers. `dialled` contains the addresses of the links."""
        for peer in (*self.peers, *self.observers):
            self._write_peer(peer, dialled)

    def token(self, gateway: str) -> str:
        """Return the token of the demo user in the gateway's zone."""
        return (self.gateway_dir(self.gateway_of(gateway)) / "token").read_text(encoding="utf-8")

    def admin_token(self, gateway: str) -> str:
        """Return the token of an administrator in the gateway's zone."""
        return (self.gateway_dir(self.gateway_of(gateway)) / "admin-token").read_text(encoding="utf-8")

    def status_token(self, gateway: str) -> str:
        """Return a token for reading the gateway's status: the administrator's if the cluster has packet-level links,
        and otherwise the demo user's.
        """
        return self.admin_token(gateway) if self.wan else self.token(gateway)

    def _initialise(self) -> None:
        # Remove what an interrupted `init` may have left. No peer has run on it.
        shutil.rmtree(self.registry, ignore_errors=True)
        self.base.mkdir(parents=True, exist_ok=True)
        plan = []
        for peer in self.peers:
            plan += ["--peer", f"{peer}={self.listen(f'raft-{peer}')},{self.listen(f'api-{peer}')}"]
        for gateway, zone in self.gateways.items():
            plan += ["--gateway", f"{gateway}={zone}"]
        self._raftreg("init", str(self.registry), *plan)
        (self.base / "initialised").touch()

    @staticmethod
    def _raftreg(*arguments: str) -> None:
        try:
            run_module("raftreg.cli.main", *arguments, timeout_s=INIT_TIMEOUT_S)
        except ProcessError as error:
            raise WiringError(str(error)) from error

    def _create_links(self, links: Links | None) -> dict[str, str]:
        """Create the links in the proxy, and return the address to connect to for each link.

        Without a proxy, these are the servers' own addresses.
        """
        upstreams = self.link_upstreams()
        if links is None:
            return upstreams
        return self.named({name: links.create(name, to, self._proxy_host(name)) for name, to in upstreams.items()})

    def named(self, addresses: dict[str, str]) -> dict[str, str]:
        """Return the links' addresses, with a host name in place of the loopback address if `by_name` is set."""
        if not self.by_name:
            return addresses
        return {link: address.replace(HOST, NAME_IN_DNS) for link, address in addresses.items()}

    def _proxy_host(self, link: str) -> str:
        if not self.wan:
            return HOST
        return CORE_LAN_HOST if link.startswith("group-") else CORE_HOST

    def link_upstreams(self) -> dict[str, str]:
        """Return the address of the server to which each link leads, by the link's name."""
        upstreams: dict[str, str] = {}
        for peer in self.peers:
            raft = self.listen(f"raft-{peer}")
            api = self.listen(f"api-{peer}")
            for other in self.peers:
                if other != peer:
                    upstreams |= {f"raft-{other}-{peer}": raft, f"api-{other}-{peer}": api}
            upstreams |= {f"raft-{observer}-{peer}": raft for observer in self.observers}
            upstreams |= {f"registry-{gateway}-{peer}": api for gateway in self.gateways}
        for peer in self.group_peers:
            upstreams |= {link: self.listen(link) for link in self.links_of_group_peer(peer)}
        if self.is_monitored:
            gateways = [name for gateway in self.gateways for name in self.processes_of(gateway)]
            for name in (*self.peers, *self.observers, *gateways):
                upstreams[f"monitoring-{name}"] = self.listen(f"monitoring-{name}")
        return upstreams | {f"interzone-{gateway}": self.listen(f"interzone-{gateway}") for gateway in self.gateways}

    def links_of(self, name: str) -> list[str]:
        """Return the links to cut in order to isolate a peer, an observer, a gateway of a group, or a zone."""
        if name in self.group_peers:
            return self.links_of_group_peer(name)
        if name in self.peers:
            return self.links_of_peer(name)
        return self.links_of_observer(name) if name in self.observers else self.links_of_zone(name)

    def links_of_peer(self, peer: str) -> list[str]:
        """Return the links between a voter and the other voters, in both directions."""
        others = [other for other in self.peers if other != peer]
        pairs = [(peer, other) for other in others] + [(other, peer) for other in others]
        return [f"{kind}-{source}-{target}" for kind in ("raft", "api") for source, target in pairs]

    def links_of_observer(self, observer: str) -> list[str]:
        """Return the links from an observer to the voters."""
        return [f"raft-{observer}-{peer}" for peer in self.peers]

    def links_of_group_peer(self, peer: str) -> list[str]:
        """Return the Raft link and the API link that lead to a gateway from the others in its group.

        Cutting the Raft link stops the gateway's Raft traffic in both directions.
        """
        return [f"group-raft-{peer}", f"group-api-{peer}"]

    def links_of_zone(self, zone: str) -> list[str]:
        """Return the links between a zone and the registry, and between all zones.

        A gateway has one interzone address for all zones, so the links of the other zones are included.
        """
        gateways = [gateway for gateway, its_zone in self.gateways.items() if its_zone == zone]
        registry = [f"registry-{gateway}-{peer}" for gateway in gateways for peer in self.peers]
        return registry + [f"interzone-{gateway}" for gateway in self.gateways]

    def _write_peer(self, peer: str, dialled: Mapping[str, str]) -> None:
        path = self.peer_dir(peer)
        raft_peers = {other: dialled.get(f"raft-{peer}-{other}", self.listen(f"raft-{other}")) for other in self.peers}
        api_peers = {other: dialled.get(f"api-{peer}-{other}", self.listen(f"api-{other}")) for other in self.peers}
        current = registry_config.load(path)
        changed = dataclasses.replace(
            current,
            raft_listen="" if current.observer else self.listen(f"raft-{peer}"),
            api_listen=self.listen(f"api-{peer}"),
            monitoring_listen=self.listen(f"monitoring-{peer}") if self.is_monitored else current.monitoring_listen,
            raft_peers=raft_peers,
            api_peers={other: f"https://{address}" for other, address in api_peers.items()},
            limits=dataclasses.replace(current.limits, **self.peer_limits),
            timing=dataclasses.replace(current.timing, **self.peer_timing),
        )
        write_private(path / registry_config.FILE_NAME, registry_config.render(changed, path.resolve()))

    def _write_gateway(self, gateway: str, dialled: Mapping[str, str]) -> None:
        path = self.gateway_dir(gateway)
        path.mkdir(parents=True, exist_ok=True)
        if not (path / "token").exists():
            token = auth.create_token(path / "tokens.json", user=USER, project=PROJECT, roles=ROLES)
            write_private(path / "token", token)
        if not (path / "admin-token").exists():
            token = auth.create_token(path / "tokens.json", user=ADMIN, project=ADMIN, roles=[ADMIN])
            write_private(path / "admin-token", token)
        for name in self.processes_of(gateway):
            self._write_gateway_process(name, gateway, dialled)

    def _write_gateway_process(self, name: str, gateway: str, dialled: Mapping[str, str]) -> None:
        path = self.gateway_dir(name)
        in_group = name != gateway
        path.mkdir(exist_ok=True)
        tls = _tls(self.registry / "gateways" / gateway / "tls")
        balancer_host, _ = split(self.listen(f"images-{gateway}"))
        text = gateway_config.render(
            zone=self.gateways[gateway],
            gateway=gateway,
            data_dir=str((path / "data").resolve()),
            listen=self.listen(f"images-{name}"),
            endpoints=[f"https://{dialled[f'registry-{gateway}-{peer}']}" for peer in self.peers],
            tokens_file=f"../{gateway}/tokens.json" if in_group else "tokens.json",
            interzone_listen=self.listen(f"interzone-{name}"),
            advertise=f"https://{dialled[f'interzone-{gateway}']}",
            tls={file: str(getattr(tls, file).resolve()) for file in ("ca", "cert", "key")},
            limits=dict(self.gateway_limits),
            trusted_proxies=[balancer_host] if in_group else None,
            group=self._group_table(name) if in_group else None,
            monitoring_listen=self.listen(f"monitoring-{name}") if self.is_monitored else None,
        )
        text = text.replace("[images]\n", f"[images]\n{to_toml(self.image_settings)}")
        if keystone := self.keystones.get(self.gateways[gateway]):
            text = text.replace('methods = ["tokens"]', 'methods = ["tokens", "keystone"]')
            text += f"\n[auth.keystone]\n{to_toml(keystone)}"
        if self.deletion_rules:
            text += f"\n[deletion]\n{to_toml(self.deletion_rules)}"
        text += "".join(f"\n[[stores]]\n{to_toml(store)}" for store in self.stores)
        write_private(path / "zonegw.toml", text)

    def _group_table(self, peer: str) -> dict[str, Any]:
        raft, api = map(self.listen, self.links_of_group_peer(peer))
        return {"directory": "group", "raft_listen": raft, "api_listen": api, **self.group_rules}


def _tls(directory: Path) -> registry_config.TlsFiles:
    return registry_config.TlsFiles(*(directory / f"{name}.pem" for name in ("ca", "cert", "key")))
