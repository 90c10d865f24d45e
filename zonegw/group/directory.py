"""The directory of a peer (`group.directory`): who it is in its group, and its certificates.

peer.json                     `PeerRecord`
ca.pem, cert.pem, key.pem     certificates of the group's own authority, which only its peers accept
ca.key                        so that any gateway can add a peer, also while the zone is cut off; a witness has none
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
from raftreg.storage.directories import filled, is_vacant
from raftreg.storage.durable import replace_file, sync_directory
from raftreg.storage.identity import Identity, initialise
from zonegw.errors import ConfigError

_RECORD = "peer.json"
AUTHORITY_KEY = "ca.key"


class PeerRecord(msgspec.Struct, frozen=True):
    """All that is needed to make the peer's store again. `zone` and `gateway` are the names that the whole group has
    for the registry. `raft` has the addresses of the peers by name, as they were when this one joined."""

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
        """What declared gateways compare."""
        return f"gateway {gateway} of zone {zone}"

    def make_store(self, directory: Path, *, recovering: bool = False) -> Identity:
        """Create an empty store of this peer. Raises StoreError if there is one."""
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
        """Raises ConfigError."""
        file = self.path / _RECORD
        if not self.exists:
            raise ConfigError(
                f"there is no {file}. For the first gateway of a zone, run `zonegw group init`. For a further one, run "
                "`zonegw peer add` at one that runs, and `zonegw join` here"
            )
        try:
            return msgspec.json.decode(file.read_bytes(), type=PeerRecord)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{file} is damaged ({error}): restore it, or remove the peer and add it again") from None

    def create(self, record: PeerRecord, files: Mapping[str, bytes]) -> None:
        """Make the directory, complete or not at all. Raises ConfigError if it has content."""
        if not is_vacant(self.path, _RECORD):
            raise ConfigError(f"{self.path} (group.directory) is not empty: move it away, or name another directory")
        with filled(self.path, _RECORD) as unfinished:
            for name, content in {**files, _RECORD: msgspec.json.encode(record)}.items():
                (unfinished / name).touch(0o600)
                (unfinished / name).write_bytes(content)

    def replace(self, record: PeerRecord, files: Mapping[str, bytes]) -> None:
        """Write the files one by one over those of an earlier peer: the authority among them may be the only copy."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(self.path.parent)
        for name, content in files.items():
            replace_file(self.path / name, content.decode())
        self.rewrite(record)

    def rewrite(self, record: PeerRecord) -> None:
        replace_file(self.path / _RECORD, msgspec.json.encode(record).decode())


def create_authority(directory: Path) -> bool:
    """Write the authority of declared gateways; False: it is there already. Raises ConfigError."""
    if not is_vacant(directory, "ca.pem"):
        certificates.load_authority(directory)
        return False
    with filled(directory, "ca.pem") as unfinished:
        certificates.save_authority(certificates.create_authority(secrets.token_hex(8)), unfinished)
    return True


def declared_authority(directory: Path, tls: certificates.PemFiles | None) -> Authority:
    """Read group.authority of a gateway that has the certificates `tls`. Raises ConfigError."""
    try:
        authority = certificates.load_authority(directory)
    except ConfigError as error:
        raise ConfigError(f"group.authority: {error}") from None
    trusted = []
    with suppress(OSError, ValueError):  # the reader of [tls] reports these
        trusted = x509.load_pem_x509_certificates(tls.ca.read_bytes()) if tls else []
    if any(one.public_key() == authority.key.public_key() for one in trusted):
        raise ConfigError(
            f"group.authority: {directory} has the authority of the whole cluster, whose key no gateway may get: "
            "give the group one from `zonegw group authority NEW-DIR`"
        )
    return authority


def files_of(authority: Authority, name: str, incarnation: int = 1, *, is_witness: bool = False) -> dict[str, bytes]:
    """The certificates and keys of a new peer, by the names of their files."""
    made = certificates.make(authority, Subject(name, "peer", incarnation=incarnation))
    return {
        "ca.pem": certificates.certificate_pem(authority.certificate),
        "cert.pem": made.pem,
        "key.pem": certificates.key_pem(made.key),
        **({} if is_witness else {AUTHORITY_KEY: certificates.key_pem(authority.key)}),
    }


def replica_directory(data_dir: Path) -> Path:
    """Where a peer keeps the group's log and state."""
    return data_dir / "replica"
