"""Sets up a peer or gateway on a new machine from a short-lived token, without the certificate authority's key.

`raftreg peer add` issues the peer's certificate on the machine that has the authority. It encrypts the certificate with
the peer's settings, and stores this **invitation** on the voters for an hour. The token holds the decryption key, and a
certificate that can only fetch this invitation. No peer can read it. `raftreg gateway add` does the same for a gateway.
A token works for one directory (`raftreg.credentials.invitations`).
"""

from __future__ import annotations

import base64
import binascii
import datetime
import hashlib
import secrets
import ssl
import tempfile
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import msgpack
import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.fernet import Fernet, InvalidToken
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftreg import config, errors
from raftreg.client.client import Client
from raftreg.config import PeerConfig, TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Authority, Subject
from raftreg.credentials.invitations import HEADER_CLAIM, claim_of
from raftreg.offline.init import InitError
from raftreg.storage.directories import fill_directory, is_vacant
from raftreg.storage.identity import initialise

T = TypeVar("T")

VALID_S = 3600
"""The lifetime of a join token and its invitation, in seconds."""
_FETCH_MAX_S = 10.0  # generous, because a request that times out may still use up the token
_CLAIM_OF_PROCESS = secrets.token_hex()


class Invitation(msgspec.Struct, frozen=True):
    """The identity, addresses and credentials for a new peer. `raft` and `api` are the addresses of all peers by name,
    including the new peer.
    """

    name: str
    cluster_id: str
    epoch: int
    generation: int
    founders: list[str]
    previous: list[str]
    incarnation: int
    raft: dict[str, str]
    api: dict[str, str]
    ca: bytes
    cert: bytes
    key: bytes


class GatewayInvitation(msgspec.Struct, frozen=True):
    """The name, zone and credentials for a new gateway. `endpoints` are the API URLs of the voters."""

    gateway: str
    zone: str
    endpoints: list[str]
    ca: bytes
    cert: bytes
    key: bytes


@dataclass(frozen=True)
class Token:
    """A join token: the short-lived credentials that fetch and decrypt one invitation. `join` is the invitation's ID,
    and `urls` are the peers that hold it.
    """

    join: str
    urls: list[str]
    cert: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @staticmethod
    def make(authority: Authority, urls: list[str]) -> Token:
        join = secrets.token_hex(8)
        lifetime = datetime.timedelta(seconds=VALID_S)
        made = certificates.create_credentials(authority, Subject(join, "joiner"), lifetime=lifetime)
        return Token(join, urls, made.certificate, made.key)

    def __str__(self) -> str:
        number = self.key.private_numbers().private_value.to_bytes(32, "big")
        parts = [self.join, self.urls, self.cert.public_bytes(serialization.Encoding.DER), number]
        return base64.urlsafe_b64encode(msgpack.packb(parts)).decode().rstrip("=")

    @staticmethod
    def parse(text: str, command: str = "raftreg peer add", *, may_have_expired: bool = False) -> Token:
        """Decode a join token. Raises InitError if it is invalid or, unless `may_have_expired`, expired. The message
        names the `command` that prints such tokens.
        """
        try:
            join, urls, cert, number = msgpack.unpackb(base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)))
            key = ec.derive_private_key(int.from_bytes(number, "big"), ec.SECP256R1())
            token = Token(str(join), [str(url) for url in urls], x509.load_der_x509_certificate(cert), key)
            if token.cert.public_key() != key.public_key():
                raise ValueError("the token's key does not match its certificate")
        except (ValueError, TypeError, binascii.Error, UnsupportedAlgorithm, x509.InvalidVersion):
            raise InitError(f"this is not a token from `{command}`: copy the whole line that it has printed") from None
        if not may_have_expired and token.cert.not_valid_after_utc < datetime.datetime.now(datetime.UTC):
            raise InitError(f"the token has expired: run `{command}` again, with the same name and options")
        return token

    def seal(self, invitation: msgspec.Struct) -> bytes:
        return self._fernet().encrypt(msgspec.msgpack.encode(invitation))

    def open_as(self, sealed: bytes, form: type[T]) -> T:
        """Decrypt an invitation and decode it as the type `form`. Raises InitError."""
        try:
            return msgspec.msgpack.decode(self._fernet().decrypt(sealed), type=form)
        except (InvalidToken, msgspec.ValidationError):
            raise InitError(
                "the invitation is for another command, is from another release, or was altered in transit: use the "
                "command that was printed with the token, or get a new token"
            ) from None

    def _fernet(self) -> Fernet:
        number = self.key.private_numbers().private_value.to_bytes(32, "big")
        return Fernet(base64.urlsafe_b64encode(hashlib.sha256(b"raftreg join" + number).digest()))

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for fetching the invitation. It does not verify the server, because only a holder of
        the token can produce an invitation that decrypts.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with tempfile.NamedTemporaryFile() as file:
            file.write(certificates.key_pem(self.key) + self.cert.public_bytes(serialization.Encoding.PEM))
            file.flush()
            context.load_cert_chain(file.name)
        return context


async def store_invitation(registry: Client, token: Token, invitation: msgspec.Struct) -> Token:
    """Encrypt a new peer's or gateway's settings and credentials (its invitation), store them on all reachable voters,
    and return the token. Raises RegistryError if no voter accepts them.
    """
    answers = await registry.each("PUT", f"joins/{token.join}", body={"sealed": token.seal(invitation).decode()})
    refusals = [answer for answer in answers.values() if isinstance(answer, errors.RegistryError)]
    if len(refusals) == len(answers):
        raise refusals[0]
    return token


async def fetch(text: str, form: type[T], command: str, directory: Path | None = None) -> T:
    """Fetch and decrypt a new peer's or gateway's settings and credentials (its invitation) with the join token `text`,
    which `command` has printed.

    A peer returns them again only for the same `directory` or, without one, to the same process. Raises InitError.
    """
    token = Token.parse(text, command)
    with claim_of(directory, token.join) if directory else nullcontext(_CLAIM_OF_PROCESS) as claim:
        return await _fetch(token, form, command, claim)


async def _fetch(token: Token, form: type[T], command: str, claim: str) -> T:
    async with Client(token.urls, ssl=token.context(), headers={HEADER_CLAIM: claim}, adaptive=True) as registry:
        answers = await registry.each("GET", f"joins/{token.join}", deadline_s=_FETCH_MAX_S)
    for answer in answers.values():
        if isinstance(answer, errors.Conflict):  # also if another peer has missed the first use
            raise InitError(answer.message)
    for answer in answers.values():
        if not isinstance(answer, errors.RegistryError):
            return token.open_as(answer["sealed"].encode(), form)
    refusals = [f"{url}: {refusal}" for url, refusal in answers.items()]
    raise InitError("\n  ".join([f"no peer has returned the invitation of `{command}`:", *refusals]))


def check_vacant(directory: Path) -> None:
    """Check that a new peer's directory is missing or has no content, and raise InitError otherwise."""
    if not is_vacant(directory, config.FILE_NAME):
        raise InitError(f"{directory} is not empty; choose another directory, or move its content away")


def make_peer(directory: Path, invitation: Invitation) -> PeerConfig:
    """Create the directory of an invited peer, with certificate, configuration and empty store, and return the
    configuration. A directory that was created from the same invitation stays as it is. Raises InitError.
    """
    cert = directory / "tls" / "cert.pem"
    if (directory / config.FILE_NAME).is_file() and cert.is_file() and cert.read_bytes() == invitation.cert:
        return config.load(directory)
    check_vacant(directory)
    name = invitation.name
    with fill_directory(directory, config.FILE_NAME) as unfinished:
        tls = unfinished / "tls"
        tls.mkdir(mode=0o700)
        files = TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem")
        for file, content in ((files.ca, invitation.ca), (files.cert, invitation.cert), (files.key, invitation.key)):
            file.write_bytes(content)
        settings = PeerConfig(
            name=name,
            data_dir=unfinished,
            raft_listen=invitation.raft[name],
            raft_peers=invitation.raft,
            api_listen=invitation.api[name].partition("://")[2],
            api_tls=invitation.api[name].startswith("https:"),
            api_peers=invitation.api,
            tls=files,
        )
        (unfinished / config.FILE_NAME).write_text(config.render(settings, unfinished), encoding="utf-8")
        initialise(
            unfinished,
            cluster_id=invitation.cluster_id,
            peer=name,
            peers=invitation.founders,
            epoch=invitation.epoch,
            membership_generation=invitation.generation,
            previous_peers=invitation.previous,
            joined=True,
            incarnation=invitation.incarnation,
        )
    return config.load(directory)
