"""`raftreg init`: creates the data directories of a new cluster.

A cluster is initialised once. Everything is made in a hidden directory, whose parts are moved into place at the end.
Running the command again completes an interrupted move, and changes nothing after a complete one.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
import shutil
import ssl
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509

from raftreg import config, errors
from raftreg.client.client import Client
from raftreg.client.configured import CLIENTS, OPERATOR
from raftreg.config import FILE_NAME, PeerConfig
from raftreg.credentials import certificates, lineage
from raftreg.credentials.certificates import Authority, Subject
from raftreg.model import access as client_access
from raftreg.model.access import Access
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.offline.errors import InitError as InitError
from raftreg.storage.directories import is_vacant, move_into_place
from raftreg.storage.durable import build_atomically, replace_file, sync_directory
from raftreg.storage.empty_disk import grant_permit
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import initialise as initialise_store
from raftreg.storage.identity import read_identity
from raftreg.wan import outgoing

GATEWAYS = "gateways"
DEFAULT_PEER = "a"
DEFAULT_RAFT = "127.0.0.1:9590"
DEFAULT_API = "127.0.0.1:9591"

_RESERVED = frozenset({GATEWAYS, CLIENTS})
_REVOKED = "revoked"
# The file with the clients' certificates, which stay valid if their directories are replaced or moved away.
_ISSUED = "issued.pem"
# A file with the plan's hash and the cluster ID. It remains when the peers' directories move to their machines.
_RECORD = ".initialised"
_PROBE_S = 0.5
_REQUEST_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class PlannedPeer:
    """One voter: its name and where it listens for peers and for the API."""

    name: str
    raft: str
    api: str


@dataclass(frozen=True)
class PlannedObserver:
    """One observer: its name and where it listens for the API. It dials the voters, and has no Raft address."""

    name: str
    api: str


@dataclass(frozen=True)
class Plan:
    """The peers and certificates of a new cluster that `initialise` creates.

    `gateways` maps names to zones, and `level` is the first feature level. With `declared` (static membership) the
    voters get no stores, and the generated ID identifies only the certificate authority.
    """

    peers: Sequence[PlannedPeer]
    gateways: dict[str, str] = field(default_factory=dict)
    clients: Sequence[str] = ()
    observers: Sequence[PlannedObserver] = ()
    level: int = field(default=FEATURE_LEVEL, repr=False)
    declared: bool = field(default=False, repr=False)

    @property
    def hash(self) -> str:
        """A fingerprint of the plan, by which a repeated `raftreg init` is recognized. It omits the feature level,
        whose default rises with releases.
        """
        suffix = " declared" if self.declared else ""
        return hashlib.sha256((repr(self) + suffix).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class ClusterIdentity:
    """The cluster, epoch and voter set that a new store belongs to. `founders` are the voters as of the cluster's
    creation, or of its last offline change or recovery; if empty, the configured voters are used.
    """

    cluster_id: str
    epoch: int = 1
    membership_generation: int = 1
    previous_peers: tuple[str, ...] = ()
    founders: tuple[str, ...] = ()


def parse_peer(text: str) -> PlannedPeer:
    """Parse a `--peer` argument of the form NAME=RAFT_HOST:PORT,API_HOST:PORT. Raises InitError."""
    name, equals, addresses = text.partition("=")
    raft, comma, api = addresses.partition(",")
    if not (equals and comma):
        raise InitError(f"--peer {text!r}: write NAME=RAFT_HOST:PORT,API_HOST:PORT")
    try:
        certificates.check_name(name, "peer")
        for address in (raft, api):
            config.split_address(address)
    except ValueError as error:
        raise InitError(f"--peer {text!r}: {error}") from None
    return PlannedPeer(name, raft, api)


def parse_observer(text: str) -> PlannedObserver:
    """Parse an observer argument of the form NAME=API_HOST:PORT. Raises InitError."""
    name, equals, api = text.partition("=")
    if not equals or "," in api:
        raise InitError(
            f"observer {text!r}: write NAME=API_HOST:PORT; an observer dials the voters, so it has no Raft address"
        )
    try:
        certificates.check_name(name, "observer")
        config.split_address(api)
    except ValueError as error:
        raise InitError(f"observer {text!r}: {error}") from None
    return PlannedObserver(name, api)


def parse_gateway(text: str) -> tuple[str, str]:
    """Parse a `--gateway` argument of the form NAME=ZONE into name and zone. Raises InitError."""
    name, equals, zone = text.partition("=")
    if not equals:
        raise InitError(f"--gateway {text!r}: write NAME=ZONE")
    try:
        return certificates.check_name(name, "gateway"), certificates.check_name(zone, "zone")
    except ValueError as error:
        raise InitError(f"--gateway {text!r}: {error}") from None


def parse_gateways(texts: Sequence[str]) -> dict[str, str]:
    """Parse NAME=ZONE arguments into a mapping from gateway to zone. Raises InitError."""
    gateways = dict(parse_gateway(text) for text in texts)
    if len(gateways) != len(texts):
        raise InitError("a gateway is listed twice; its name must be unique across all zones")
    return gateways


def initialise(directory: Path, plan: Plan, *, offline: bool = False) -> str:
    """Create a cluster's certificate authority, certificates, configurations and empty stores in `directory`, and
    return the cluster ID.

    Raises InitError if a listed peer exists already: it has a directory here, or (unless `offline`) a program listens
    at one of its addresses.
    """
    check_plan(plan)
    # A staging directory, which appears only once it holds everything for this plan.
    complete = directory / f".init-{plan.hash}"
    if not complete.exists():
        _refuse_existing(directory, plan)
        if not offline:
            check_addresses_unused([*_addresses(plan.peers), *(observer.api for observer in plan.observers)])
        directory.mkdir(parents=True, exist_ok=True)
        with build_atomically(complete) as unfinished:
            _make(unfinished, plan, secrets.token_hex(8))
    for part in sorted(complete.iterdir()):
        move_into_place(part, directory / part.name, FILE_NAME)
    sync_directory(directory)
    complete.rmdir()
    if plan.declared:
        return (directory / _RECORD).read_text(encoding="ascii").split()[1]
    return read_identity(directory / plan.peers[0].name).cluster_id


def existing_cluster_id(directory: Path, plan: Plan) -> str | None:
    """Return the cluster ID if `initialise` has already completed the same plan in `directory`, or else None. With
    static membership the ID may be empty.
    """
    if (directory / f".init-{plan.hash}").exists() or not (directory / "ca.pem").exists():
        return None
    with contextlib.suppress(OSError, ValueError):
        planned, cluster_id = (directory / _RECORD).read_text(encoding="ascii").split()
        if planned == plan.hash:
            return cluster_id
    # The directory has no record, or the arguments have another order.
    voters = {peer.name: peer.raft for peer in plan.peers}
    listeners = {peer.name: peer.api for peer in plan.peers} | {
        observer.name: observer.api for observer in plan.observers
    }
    with contextlib.suppress(config.ConfigError, StoreError, OSError):
        configurations = [config.load(directory / name) for name in listeners]
        authority = certificates.load_authority(directory)
        wanted = [(voters, address, plan.declared) for address in listeners.values()]
        actual = [(settings.raft_peers, settings.api_listen, settings.declared) for settings in configurations]
        if actual == wanted and all(
            certificates.was_issued(authority, subject, place / "tls" / "cert.pem")
            for place, subject in _subjects(directory, plan.gateways, plan.clients).items()
        ):
            return "" if plan.declared else read_identity(configurations[0].data_dir).cluster_id
    return None


def _addresses(peers: Sequence[PlannedPeer]) -> list[str]:
    return [address for peer in peers for address in (peer.raft, peer.api)]


def check_plan(plan: Plan) -> None:
    """Validate a plan. Raises InitError for duplicate or unusable names, duplicate addresses, or an even number of
    voters.
    """
    names = [peer.name for peer in plan.peers]
    observers = [observer.name for observer in plan.observers]
    addresses = [*_addresses(plan.peers), *(observer.api for observer in plan.observers)]
    for values, what in ((names + observers, "peer"), (addresses, "address")):
        twice = {value for value in values if values.count(value) > 1}
        if twice:
            raise InitError(f"{what} {min(twice)} is listed twice")
    if not names:
        raise InitError("a cluster needs at least one peer")
    if len(names) % 2 == 0:
        raise InitError(
            f"with {len(names)} peers the cluster tolerates {(len(names) - 1) // 2} failures, "
            f"no more than with {len(names) - 1}; use an odd number"
        )
    if reserved := _RESERVED.intersection(names + observers):
        raise InitError(f"a peer cannot be called {min(reserved)}: that is a directory for certificates")
    _check_clients(plan.clients)


def _check_clients(clients: Sequence[str]) -> None:
    if OPERATOR in clients:
        raise InitError(f"the client {OPERATOR} is always created by `raftreg init`; don't list it")
    try:
        for client in clients:
            certificates.check_name(client, "client")
    except ValueError as error:
        raise InitError(str(error)) from None


def _refuse_existing(directory: Path, plan: Plan) -> None:
    made = [peer.name for peer in plan.peers] + [observer.name for observer in plan.observers]
    for name in ("ca.pem", "ca.key", GATEWAYS, CLIENTS, *made):
        if not is_vacant(directory / name, FILE_NAME):
            raise InitError(
                f"{directory / name} exists already, and doesn't fit these arguments. A cluster is initialised "
                "once: `raftreg peer` and `raftreg certificate add` change it; "
                "for a new cluster choose another directory, or move this one away."
            )


def check_addresses_unused(addresses: Sequence[str]) -> None:
    """Check that no program listens at the addresses of new peers, and raise InitError otherwise."""
    for address in asyncio.run(addresses_in_use(addresses)):
        raise InitError(
            f"a program is listening at {address}: a peer of an existing cluster, or another server on that port. "
            "Stop it or choose other addresses; --offline skips this check."
        )


async def addresses_in_use(addresses: Iterable[str]) -> list[str]:
    """Return the addresses, among those given, at which a program accepts connections."""

    async def answers(address: str) -> bool:
        host, port = config.split_address(address)
        if port == 0:
            return False
        try:
            async with asyncio.timeout(_PROBE_S):
                _, writer = await outgoing.open_streams(host, port, None)
        except (OSError, TimeoutError):
            return False
        writer.close()
        return True

    listed = list(addresses)
    found = await asyncio.gather(*(answers(address) for address in listed))
    return [address for address, answered in zip(listed, found, strict=True) if answered]


def _make(directory: Path, plan: Plan, cluster_id: str) -> None:
    authority = certificates.create_authority(cluster_id)
    certificates.save_authority(authority, directory)
    (directory / _RECORD).write_text(f"{plan.hash} {cluster_id}\n", encoding="ascii")
    for peer in plan.peers:
        settings = make_directory(directory / peer.name, peer, plan.peers, authority, declared=plan.declared)
        if not plan.declared or peer.name == settings.cluster_peers[0]:
            grant_permit(settings.data_dir)
        if plan.declared:
            continue
        initialise_store(
            settings.data_dir,
            cluster_id=cluster_id,
            peer=peer.name,
            peers=settings.cluster_peers,
            initial_level=plan.level,
        )
    raft_peers = {peer.name: peer.raft for peer in plan.peers}
    api_peers = {peer.name: f"https://{peer.api}" for peer in plan.peers}
    for observer in plan.observers:
        identity = ClusterIdentity(cluster_id)
        make_observer(directory / observer.name, observer, raft_peers, api_peers, authority, identity)
    certificates.issue(authority, Subject(OPERATOR, "operator"), directory / CLIENTS / OPERATOR / "tls")
    for place, subject in _subjects(directory, plan.gateways, plan.clients).items():
        certificates.issue(authority, subject, place / "tls")
        _record_issued(place)


def _subjects(
    directory: Path, gateways: dict[str, str], clients: Sequence[str], access: Access | None = None
) -> dict[Path, Subject]:
    """Return the certificate subjects of gateways and clients, keyed by their paths in the cluster's directory.

    Without `access`, a client keeps that of its present certificate, and a new client gets the default.
    """
    found = {directory / GATEWAYS / name: Subject(name, "gateway", zone) for name, zone in gateways.items()}
    for name in clients:
        place = directory / CLIENTS / name
        found[place] = Subject(name, "client", access=access or _access_in(place) or client_access.DEFAULT)
    return found


def _access_in(place: Path) -> Access | None:
    """Return the access of the client's certificate in `place`, or None if there is none."""
    with contextlib.suppress(OSError, ValueError):
        return certificates.subject_in(x509.load_pem_x509_certificate((place / "tls" / "cert.pem").read_bytes())).access
    return None


def add_certificates(
    directory: Path,
    gateways: dict[str, str],
    clients: Sequence[str],
    *,
    access: Access | None = None,
    operator: bool = False,
    replace: bool = False,
    peers: Sequence[PlannedPeer] = (),
) -> dict[Path, bool]:
    """Issue certificates for further gateways, clients and peers, in a `directory` that `initialise` created.

    `gateways` maps names to zones, and `access` is that of the clients. Return each certificate's directory, and
    whether it is new. Without `replace`, existing certificates are kept, even expired ones of gateways and peers. If
    one is revoked or invalid, or has another access, InitError is raised and none is issued.
    """
    _check_clients(clients)
    for peer in peers:
        check_plan(Plan([peer]))
    hosts = {
        directory / peer.name: [config.split_address(address)[0] for address in _addresses([peer])] for peer in peers
    }
    wanted = _subjects(directory, gateways, clients, access)
    wanted |= {place: Subject(place.name, "peer") for place in hosts}
    if operator:
        wanted[directory / CLIENTS / OPERATOR] = Subject(OPERATOR, "operator")
    authority = certificates.load_authority(directory)
    missing = {place: subject for place, subject in wanted.items() if not (place / "tls").exists()}
    for place, subject in wanted.items():
        if not replace and (place / "tls" / _REVOKED).exists():
            raise InitError(f"the certificate in {place / 'tls'} was revoked; use --replace to get a new one")
        if subject.role == "client":
            _check_access(place, access, replace=replace)
        if not (replace or place in missing or certificates.was_issued(authority, subject, place / "tls" / "cert.pem")):
            raise InitError(
                f"{place} exists already, without a valid certificate for {subject.name}; use --replace to get a new "
                "one, or choose another name"
            )
    for place, subject in (wanted if replace else missing).items():
        for parent in (place.parent, place):
            parent.mkdir(mode=0o700, exist_ok=True)
        tls = (place / "tls").resolve()
        _record_issued(place)
        shutil.rmtree(tls, ignore_errors=True)
        with build_atomically(tls) as unfinished:
            certificates.issue(authority, subject, unfinished, hosts.get(place, ()))
        _record_issued(place)
    return {place / "tls": replace or place in missing for place in wanted}


def _check_access(place: Path, access: Access | None, *, replace: bool) -> None:
    """Raise InitError if a client's certificate in `place` would be kept or replaced with an access that nobody chose.

    A replacement doesn't inherit the access, which may have been narrowed at the registry.
    """
    present = _access_in(place)
    if not present:
        return
    has = f"the certificate in {place / 'tls'} has the access {client_access.describe(present)}"
    if replace and access is None and present != client_access.DEFAULT:
        raise InitError(f"{has}: name the access of its replacement with --access")
    if not replace and access not in (None, present):
        raise InitError(f"{has}: issue another with --replace, or take access away with `raftreg certificate narrow`")


def _record_issued(place: Path) -> None:
    """Add the certificate in `place` to the cluster's record, if it is a valid one of a client or operator."""
    if place.parent.name != CLIENTS or (place / "tls" / _REVOKED).exists():
        return
    record = place.parent.parent / _ISSUED
    with contextlib.suppress(FileNotFoundError, ValueError):  # there is none, or it is invalid and is being replaced
        certificate = x509.load_pem_x509_certificate((place / "tls" / "cert.pem").read_bytes())
        _write_record(record, [*_read_certificates(record), certificate])


def _write_record(record: Path, issued: Sequence[x509.Certificate]) -> None:
    replace_file(record, b"".join(map(certificates.certificate_pem, dict.fromkeys(issued))).decode())


def _read_certificates(file: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file, without issuers; none if it is missing or empty. Raises InitError."""
    try:
        content = file.read_bytes() if file.exists() else b""
        found = x509.load_pem_x509_certificates(content) if content else []
    except (OSError, ValueError):
        raise InitError(f"{file} has no readable certificates: restore it from a backup, or remove it") from None
    return [certificate for certificate in found if not lineage.signs_certificates(certificate)]


def issued_certificates(directory: Path) -> Iterator[x509.Certificate]:
    """Yield the certificates of clients, operators and gateways that a cluster's directory has or records."""
    for pattern in (_ISSUED, f"{CLIENTS}/*/tls/cert.pem", f"{GATEWAYS}/*/tls/cert.pem"):
        for file in directory.glob(pattern):
            yield from _read_certificates(file)


def mark_revoked(directory: Path, role: str, name: str) -> None:
    """Mark a gateway's or client's certificate in `directory` as revoked, if it is there. `add_certificates` needs the
    mark because it can't query the registry.
    """
    is_in_clients = role == ("operator" if name == OPERATOR else "client")
    if is_in_clients or role == "gateway":
        with contextlib.suppress(OSError):  # there is none, or the directory is read-only
            (directory / (CLIENTS if is_in_clients else GATEWAYS) / name / "tls" / _REVOKED).touch(mode=0o600)
    if is_in_clients and (record := directory / _ISSUED).exists():
        kept = [issued for issued in _read_certificates(record) if certificates.subject_in(issued).name != name]
        with contextlib.suppress(OSError):
            _write_record(record, kept)


def make_directory(
    directory: Path, peer: PlannedPeer, peers: Sequence[PlannedPeer], authority: Authority, *, declared: bool = False
) -> PeerConfig:
    """Make a peer's directory with certificate and configuration, without a store."""
    directory.mkdir(mode=0o700, exist_ok=True)
    hosts = [config.split_address(address)[0] for address in (peer.raft, peer.api)]
    tls = certificates.issue(authority, Subject(peer.name, "peer"), directory / "tls", hosts)
    settings = PeerConfig(
        name=peer.name,
        data_dir=directory,
        raft_listen=peer.raft,
        raft_peers={other.name: other.raft for other in peers},
        api_listen=peer.api,
        api_tls=True,
        api_peers={other.name: f"https://{other.api}" for other in peers},
        tls=tls,
        declared=declared,
    )
    (directory / FILE_NAME).write_text(config.render(settings, directory), encoding="utf-8")
    return settings


def make_observer(
    directory: Path,
    observer: PlannedObserver,
    raft_peers: dict[str, str],
    api_peers: dict[str, str],
    authority: Authority,
    identity: ClusterIdentity,
) -> None:
    """Make configuration, certificate and empty store of an observer. `raft_peers` and `api_peers` are those of the
    voters."""
    directory.mkdir(mode=0o700, exist_ok=True)
    host = config.split_address(observer.api)[0]
    settings = PeerConfig(
        name=observer.name,
        data_dir=directory,
        raft_listen="",
        raft_peers=raft_peers,
        api_listen=observer.api,
        api_tls=True,
        api_peers=api_peers,
        tls=certificates.issue(authority, Subject(observer.name, "observer"), directory / "tls", [host]),
        observer=True,
    )
    (directory / FILE_NAME).write_text(config.render(settings, directory), encoding="utf-8")
    initialise_store(
        settings.data_dir,
        cluster_id=identity.cluster_id,
        peer=settings.name,
        peers=identity.founders or settings.cluster_peers,
        epoch=identity.epoch,
        membership_generation=identity.membership_generation,
        observer=True,
        previous_peers=identity.previous_peers,
        joined=identity.founders not in ((), settings.cluster_peers),
    )


def fetch_identity(endpoints: list[str], tls: ssl.SSLContext | None) -> ClusterIdentity:
    """Fetch a cluster's ID, epoch and voter set from one of its running peers. Raises InitError."""
    return asyncio.run(_identity(endpoints, tls))


async def _identity(endpoints: list[str], tls: ssl.SSLContext | None) -> ClusterIdentity:
    async with Client(endpoints, ssl=tls, deadline_s=_REQUEST_TIMEOUT_S, adaptive=True) as client:
        try:
            status = await client.status()
        except errors.RegistryError as error:
            raise InitError(f"no other peer of the cluster responds: {error.message}") from None
    voters = status["voters"]
    return ClusterIdentity(
        str(status["cluster_id"]),
        int(status["epoch"]),
        int(voters["generation"]),
        tuple(voters["previous"]),
        tuple(voters["founders"]),
    )
