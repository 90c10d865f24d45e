"""The directory of a peer (`group.directory`), which holds its identity in the group and its certificates.

peer.json                     `PeerRecord`
ca.pem, cert.pem, key.pem     certificates of the group's own authority, which only its peers accept
ca.key                        so that any gateway can add a peer, even in a partitioned zone; a witness has none
"""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from cryptography import x509

from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Authority, Subject
from raftreg.storage.directories import fill_directory, is_vacant
from raftreg.storage.durable import replace_file, sync_directory
from raftreg.storage.identity import Identity, initialise
from zonegw.errors import ConfigError

_RECORD = "peer.json"
AUTHORITY_KEY = "ca.key"


class PeerRecord(msgspec.Struct, frozen=True):
    """A peer's identity in its group (peer.json), with all that is needed to create its Raft store again.

    `zone` and `gateway` are the names by which the registry knows the whole group. `raft` has the peers' addresses by
    name, as they were when this peer joined.
    """

    name: str
    zone: str
    gateway: str
    group_id: str
    founders: list[str]
    raft: dict[str, str]
    epoch: int = 1
    incarnation: int = 1
    is_witness: bool = False

    @staticmethod
    def scope_of(zone: str, gateway: str) -> str:
        """Return the string that gateways with static membership compare to check that they belong to the same
        group.
        """
        return f"gateway {gateway} of zone {zone}"

    def make_store(self, directory: Path, *, recovering: bool = False) -> Identity:
        """Create an empty Raft store for this peer in `directory`. Raises StoreError if one exists."""
        return initialise(
            directory,
            cluster_id=self.group_id,
            peer=self.name,
            peers=self.founders,
            epoch=self.epoch,
            recovering=recovering,
            joined=self.incarnation > 1,
            incarnation=self.incarnation,
        )


@dataclass(frozen=True, slots=True)
class PeerDirectory:
    path: Path

    @property
    def exists(self) -> bool:
        return (self.path / _RECORD).exists()

    @property
    def tls(self) -> TlsFiles:
        return TlsFiles(self.path / "ca.pem", self.path / "cert.pem", self.path / "key.pem")

    def read(self) -> PeerRecord:
        """Read the peer's record from peer.json. Raises ConfigError if the file is missing or corrupt."""
        file = self.path / _RECORD
        if not self.exists:
            raise ConfigError(
                f"there is no {file}. For the first gateway of a zone, run `zonegw group init`. For an additional "
                "gateway, run `zonegw peer add` at a running gateway, and then `zonegw join` here"
            )
        try:
            return msgspec.json.decode(file.read_bytes(), type=PeerRecord)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{file} is corrupt ({error}): restore it, or remove the peer and add it again") from None

    def create(self, record: PeerRecord, files: Mapping[str, bytes]) -> None:
        """Create the peer's directory with its files, and write its record last. Raises ConfigError if it is not
        empty.
        """
        if not is_vacant(self.path, _RECORD):
            raise ConfigError(f"{self.path} (group.directory) is not empty: move it away, or name another directory")
        with fill_directory(self.path, _RECORD) as unfinished:
            for name, content in {**files, _RECORD: msgspec.json.encode(record)}.items():
                (unfinished / name).touch(0o600)
                (unfinished / name).write_bytes(content)

    def replace(self, record: PeerRecord, files: Mapping[str, bytes]) -> None:
        """Write the peer's record and files into the directory, overwriting those of an earlier peer.

        Each file is replaced separately, because the directory may hold the only copy of the certificate authority.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(self.path.parent)
        for name, content in files.items():
            replace_file(self.path / name, content.decode())
        self.rewrite(record)

    def rewrite(self, record: PeerRecord) -> None:
        replace_file(self.path / _RECORD, msgspec.json.encode(record).decode())


def create_authority(directory: Path) -> bool:
    """Create the certificate authority for a group with static membership. Return False if it exists already.

    Raises ConfigError.
    """
    if not is_vacant(directory, "ca.pem"):
        certificates.load_authority(directory)
        return False
    with fill_directory(directory, "ca.pem") as unfinished:
        certificates.save_authority(certificates.create_authority(secrets.token_hex(8)), unfinished)
    return True


def declared_authority(directory: Path, tls: certificates.PemFiles | None) -> Authority:
    """Load the group's certificate authority from `directory` (`group.authority`).

    Raises ConfigError if it can't be read, or if it is the whole cluster's authority, which `tls` trusts.
    """
    try:
        authority = certificates.load_authority(directory)
    except ConfigError as error:
        raise ConfigError(f"group.authority: {error}") from None
    trusted = []
    with suppress(OSError, ValueError):  # the reader of [tls] reports these
        trusted = x509.load_pem_x509_certificates(tls.ca.read_bytes()) if tls else []
    if any(certificate.public_key() == authority.key.public_key() for certificate in trusted):
        raise ConfigError(
            f"group.authority: {directory} has the certificate authority of the whole cluster, whose key no gateway "
            "may hold: create a separate one with `zonegw group authority NEW-DIR`"
        )
    return authority


def issue_peer_files(
    authority: Authority, name: str, incarnation: int = 1, *, is_witness: bool = False
) -> dict[str, bytes]:
    """Issue a new peer's certificate, and return its PEM files by name. A witness doesn't get the authority's key."""
    issued = certificates.create_credentials(authority, Subject(name, "peer", incarnation=incarnation))
    files = {
        "ca.pem": certificates.certificate_pem(authority.certificate),
        "cert.pem": issued.pem,
        "key.pem": certificates.key_pem(issued.key),
    }
    if not is_witness:
        files[AUTHORITY_KEY] = certificates.key_pem(authority.key)
    return files


def replica_directory(data_dir: Path) -> Path:
    """Return the directory in which a peer keeps the group's Raft log and state."""
    return data_dir / "replica"
