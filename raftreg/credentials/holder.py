"""The certificate of a running process: reloading, renewal, and TLS contexts that refuse revoked certificates."""

from __future__ import annotations

import fcntl
import logging
import os
import ssl
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftreg.config import ConfigError
from raftreg.credentials import certificates, lineage, renewal
from raftreg.credentials.callers import CallerCertificates
from raftreg.credentials.certificates import Authority, PemFiles
from raftreg.credentials.expiry import Expiry
from raftreg.credentials.handshake import CheckedConnection
from raftreg.credentials.renewed import WithRenewal
from raftreg.credentials.revocations import Revocation, RevocationList
from raftreg.credentials.validity import checking_dates_by_known_time
from raftreg.errors import RegistryError
from raftreg.service.backoff import Backoff
from raftreg.service.causes import cause_of
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem, messages_of
from raftreg.service.settings import stamp
from raftreg.service.workers import Worker
from raftreg.storage.durable import replace_file

logger = logging.getLogger(__name__)

CHECK_S = 1.0
"""The interval of the check for changed TLS files and a due renewal. It is short, since an operator may be waiting."""
# Retries can be slow: a renewal starts years before the expiry, and a zone may be partitioned for months.
_RETRY_MIN_S = 2.0
_RETRY_MAX_S = 600.0
# Each start loads all revocations. More than this many at once share one line of the log.
_REVOCATIONS_LOGGED_MAX = 10
_CONFIGURED_REMEDY = (
    "a renewal is in use, but would be lost with the data directory. Run the Ansible playbook, or deploy a new "
    "certificate"
)

RequestRenewal = Callable[[], Awaitable[bytes]]
"""A function that requests a renewed certificate from the registry. It raises RegistryError."""


@dataclass(frozen=True)
class LoadedCertificates:
    """The parsed content of ca.pem, cert.pem and key.pem. `issuer` is set if this process can sign renewals."""

    authorities: list[x509.Certificate]
    certificate: x509.Certificate
    issuer: Authority | None

    @staticmethod
    def read(files: PemFiles) -> LoadedCertificates:
        """Read and parse the TLS files. Raises ConfigError with the name of a file that can't be used."""
        certificates.client_context(files)  # for its errors
        try:
            authorities = x509.load_pem_x509_certificates(files.ca.read_bytes())
            own, *others = x509.load_pem_x509_certificates(files.cert.read_bytes())
            issuer = next((other for other in others if other.public_key() == own.public_key()), None)
            key = None if issuer is None else serialization.load_pem_private_key(files.key.read_bytes(), None)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{files.cert} or {files.ca} can't be read: {cause_of(error)}") from None
        can_sign = issuer is not None and isinstance(key, ec.EllipticCurvePrivateKey)
        return LoadedCertificates(authorities, own, Authority(issuer, key) if can_sign else None)  # type: ignore[arg-type]

    @cached_property  # it verifies signatures, and each status request needs it
    def origin(self) -> x509.Certificate:
        """The certificate as the authority issued it, before any renewal. Raises ValueError if no authority in ca.pem
        has issued it.
        """
        return lineage.origin_of(self.certificate, self.authorities)

    @property
    def authority(self) -> x509.Certificate:
        with suppress(ValueError):
            return lineage.signer_of(self.origin, self.authorities) or self.authorities[0]
        return self.authorities[0]


def configured_expiries(files: PemFiles, loaded: LoadedCertificates) -> list[Expiry]:
    """Return the expiry of a read-only cert.pem whose renewal in the data directory is in use, or else nothing.

    After the loss of its disk, a gateway or observer needs that cert.pem again. A voter can start from an expired one.
    """
    if not isinstance(files, WithRenewal) or files.cert == files.configured.cert or loaded.issuer is not None:
        return []
    try:
        configured = x509.load_pem_x509_certificate(files.configured.cert.read_bytes())
    except (OSError, ValueError):  # it is being replaced, and the next reload reads it
        return []
    subject = f"the configured certificate {files.configured.cert}"
    return [Expiry.of("configured", configured, subject, _CONFIGURED_REMEDY)]


class _ReloadingContext(ssl.SSLContext):
    """A TLS context that creates each connection with the latest certificate files. Open connections are unaffected."""

    def __init__(
        self, _protocol: int, make: Callable[[], ssl.SSLContext], vet: Callable[[CheckedConnection], None]
    ) -> None:
        self.make = make
        self.current = make()
        self._vet = vet

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        context = self.current
        with checking_dates_by_known_time(context):
            connection = context.wrap_bio(*arguments, **options)
        assert isinstance(connection, CheckedConnection)
        connection.on_handshake(self._vet)
        return connection


def _describe_subject(subject: certificates.Subject) -> str:
    zone = f" of zone {subject.zone}" if subject.zone else ""
    incarnation = f" (incarnation {subject.incarnation})" if subject.incarnation > 1 else ""
    return f"{subject.role} {subject.name}{zone}{incarnation}"


def _narrowing(connection: CheckedConnection, news: RevocationList) -> str | None:
    """Return a reason to end a connection if `news` take access from it: it may carry a stream of changes."""
    subject = connection.subject
    if subject is None or news.narrowed(subject, connection.issued_us) == subject:
        return None
    return f"the access of {subject.key} was narrowed"


class CertificateHolder:
    """Manages the certificate of a running process: reloads and renews it, tracks revocations, and provides TLS
    contexts.

    The contexts are for the event loop, not for blocking sockets. The constructor raises ConfigError if the files can't
    be used.
    """

    def __init__(self, files: PemFiles) -> None:
        self._files = files
        self._stamps = self._stamps_now()
        self._loaded = LoadedCertificates.read(files)
        self._authority = self._loaded.authority
        self._configured_expiries = configured_expiries(files, self._loaded)
        self.callers = CallerCertificates()
        self._contexts: dict[object, _ReloadingContext] = {}
        self._open: weakref.WeakSet[CheckedConnection] = weakref.WeakSet()
        self.revocation_list = RevocationList()  # only `add_revocations` changes it
        self._reload_problem = Problem("certificate files", logger)
        self._renewal_problem = Problem("certificate renewal", logger)
        self._validity_problem = Problem("certificate validity", logger, self._describe_invalidity, level=logging.ERROR)
        self.problem = Problem("certificate", logger, self._describe_problem, level=logging.DEBUG)
        self._renewal_retry = Backoff(_RETRY_MIN_S, _RETRY_MAX_S, jitter=True)
        self._renew_at = 0.0  # reloading goes on while a renewal waits for its retry

    # -- contexts -------------------------------------------------------------------------------------------------

    def server_context(self, *, admits_revoked: bool = False) -> ssl.SSLContext:
        """Return a TLS context for listeners, which uses the latest certificate and refuses revoked clients.

        With `admits_revoked`, a revoked client can connect and learn the reason. The listener must then refuse each of
        its requests (see `revocation`).
        """
        make = partial(certificates.server_context, self._files)
        return self._context(("server", admits_revoked), make, partial(self._vet, admits_revoked=admits_revoked))

    def client_context(self, *, checks_name: bool = False) -> ssl.SSLContext:
        """Return a TLS context for outgoing connections, which uses the latest certificate and refuses revoked servers.

        With `checks_name`, the server's certificate must have the name that the caller passes as the server name.
        """

        def make() -> ssl.SSLContext:
            context = certificates.client_context(self._files)
            context.check_hostname = checks_name
            return context

        return self._context(("client", checks_name), make, self._vet)

    def api_client_context(self, *, observers: bool = True) -> ssl.SSLContext:
        """Return a TLS context for clients of the registry's API, which uses the latest certificate.

        The server must be a voter or, with `observers`, an observer, and must not be revoked.
        """
        make = partial(certificates.api_client_context, self._files, observers=observers)
        return self._context(("api", observers), make, self._vet)

    def _context(
        self, kind: object, make: Callable[[], ssl.SSLContext], vet: Callable[[CheckedConnection], None]
    ) -> _ReloadingContext:
        if kind not in self._contexts:
            # It trusts no authority by itself, so a connection that bypasses `wrap_bio` fails.
            self._contexts[kind] = _ReloadingContext(ssl.PROTOCOL_TLS_CLIENT, make, vet)
        return self._contexts[kind]

    # -- revocations ----------------------------------------------------------------------------------------------

    @property
    def revocations(self) -> list[Revocation]:
        """The revocations that this process knows: the latest one for each role and name."""
        return list(self.revocation_list)

    def is_authentic(self, revocation: Revocation) -> bool:
        """Return whether the cluster's authority has signed the revocation."""
        return revocation.is_signed_by(self._loaded.authorities)

    def add_revocations(self, revocations: Iterable[Revocation]) -> None:
        """Refuse the revoked certificates from now on, also on open connections. Ignore forged revocations."""
        added = []
        for revocation in revocations:
            if self.revocation_list.covers(revocation):
                continue
            if not self.is_authentic(revocation):
                logger.error("the revocation of %.70r is ignored: the authority has not signed it", revocation.name)
                continue
            self.revocation_list.put(revocation)
            added.append(revocation)
        if not added:
            return
        if len(added) > _REVOCATIONS_LOGGED_MAX:
            logger.info("the certificates of %d more names are known as revoked", len(added), extra=STATE_CHANGE)
        else:
            for revocation in added:
                logger.info("%s", revocation, extra=STATE_CHANGE)
        news = RevocationList(added)
        for connection in self._open:
            connection.refusal = connection.refusal or self._refusal(connection) or _narrowing(connection, news)

    def revocation(self, role: str, name: str, issued_us: int) -> Revocation | None:
        """Return the revocation that applies to a certificate which the authority issued at `issued_us`, or None."""
        return self.revocation_list.applying_to(role, name, issued_us)

    def _refusal(self, connection: CheckedConnection) -> str | None:
        subject = connection.subject
        revocation = None if subject is None else self.revocation(subject.role, subject.name, connection.issued_us)
        return None if revocation is None else str(revocation)

    def _vet(self, connection: CheckedConnection, *, admits_revoked: bool = False) -> None:
        refusal = self._refusal(connection)
        if refusal is None:
            self._open.add(connection)
            self.callers.record(connection)
        elif admits_revoked:
            connection.is_revoked = True
        else:
            connection.refusal = refusal

    # -- renewal --------------------------------------------------------------------------------------------------

    def sign_renewal(self, origin: x509.Certificate) -> bytes | None:
        """Sign a renewal of another process's certificate. Return it as PEM, or None if this process can't sign
        renewals.
        """
        return None if self._loaded.issuer is None else renewal.sign(self._loaded.issuer, origin)

    def worker(self, ask: RequestRenewal | None = None, hosts: Callable[[], Iterable[str]] = tuple) -> Worker:
        """Return the worker that reloads the TLS files when they change, and renews the certificate when that is due.

        A voter signs its own renewal, and does so at once if one of its `hosts` is not in its certificate. Other
        processes call `ask` for a renewal.
        """
        return Worker(partial(self._keep_current, ask, hosts), CHECK_S)

    async def _keep_current(self, ask: RequestRenewal | None, hosts: Callable[[], Iterable[str]]) -> None:
        self.reload()
        if not self._is_due(hosts()):
            self._renewal_problem.clear()
            self._renew_at = 0.0
            self._renewal_retry.reset()
        elif time.monotonic() >= self._renew_at and self._reload_problem.text is None:
            try:
                await self.renew(ask, hosts())
            except (RegistryError, OSError, ValueError) as error:
                why = error.message if isinstance(error, RegistryError) else cause_of(error)
                end = self._loaded.certificate.not_valid_after_utc.date()
                self._renewal_problem.set(
                    f"the certificate {self._files.cert} expires on {end} and can't be renewed: {why}"
                )
            self._renew_at = time.monotonic() + self._renewal_retry.next_s()

    def _is_due(self, hosts: Iterable[str]) -> bool:
        own = self._loaded.certificate
        if self._loaded.issuer and not set(map(certificates.general_name, hosts)) <= {*lineage.alternative_names(own)}:
            return True
        return renewal.is_due(own, certificates.subject_in(own).role, self._authority)

    async def renew(self, ask: RequestRenewal | None, hosts: Iterable[str] = ()) -> None:
        """Replace cert.pem by a renewed certificate, and use it. Raises RegistryError, OSError, ValueError."""
        loaded = self._loaded
        if loaded.issuer is not None:
            pem = renewal.sign(loaded.issuer, loaded.origin, hosts)
        elif ask is not None:
            pem = await ask()
            renewal.check(pem, loaded.certificate, loaded.authorities)
        else:
            raise ValueError("this peer has no issuing certificate. Replace the peer, which gives it a new certificate")
        if self._stamps_now() != self._stamps:  # an operator's new files take precedence
            return
        try:
            target = self._files.target() if isinstance(self._files, WithRenewal) else self._files.cert.resolve()
            if loaded.issuer is None:
                renewal.check_handshake(pem, self._files, target.parent)
            _replace(target, pem)
            if isinstance(self._files, WithRenewal):
                self._files.remove_superseded()
        except OSError as error:
            raise ValueError(
                f"the certificate's directory must be writable, with free space ({cause_of(error)})"
            ) from None
        self.reload()

    # -- files ----------------------------------------------------------------------------------------------------

    def reload(self) -> None:
        """Load the TLS files for new connections if they have changed.

        While they are unusable, for example because only some have been copied, the previous ones stay in use.
        """
        stamps = self._stamps_now()
        if stamps == self._stamps:
            self._reload_problem.clear()  # a symlink may point to the files in use again
            return
        try:
            loaded = LoadedCertificates.read(self._files)
            self._check_successor(loaded)
            new_contexts = [(context, context.make()) for context in self._contexts.values()]
        except (ConfigError, ValueError) as error:
            self._reload_problem.set(f"the changes to {self._files.cert}, its key or its CA file are not used: {error}")
            return
        if self._stamps_now() != stamps:  # they are being written
            return
        for context, current in new_contexts:
            context.current = current
        authority = loaded.authority
        self._stamps = stamps
        self._loaded = loaded
        self._authority = authority
        self._configured_expiries = configured_expiries(self._files, loaded)
        self._reload_problem.clear()
        end = loaded.certificate.not_valid_after_utc.date()
        logger.info("the new certificate %s is in use; it expires on %s", self._files.cert, end, extra=STATE_CHANGE)

    def _check_successor(self, loaded: LoadedCertificates) -> None:
        before = certificates.subject_in(self._loaded.certificate)
        now = certificates.subject_in(loaded.origin)
        if now != before:
            names = f"{_describe_subject(now)}, not {_describe_subject(before)}"
            raise ValueError(f"the new certificate names {names}; restart this process if that is intended")

    def _stamps_now(self) -> list[object]:
        return [stamp(file) for file in (self._files.ca, self._files.cert, self._files.key)]

    # -- status ---------------------------------------------------------------------------------------------------

    def expiry_times(self) -> tuple[float, float]:
        """Return the expiry times of the certificate in use and of its authority, in seconds since 1970."""
        return self._loaded.certificate.not_valid_after_utc.timestamp(), self._authority.not_valid_after_utc.timestamp()

    def other_expiries(self) -> list[Expiry]:
        """Return the expiries of the configured certificate, if a renewal has replaced it, and of callers'."""
        return [*self._configured_expiries, *self.callers.expiries()]

    def _describe_problem(self) -> str | None:
        """Return a message on the certificate problems that keep this process from connecting, now or later, or
        None.
        """
        return "; ".join(messages_of([self._validity_problem, self._reload_problem, self._renewal_problem])) or None

    def _describe_invalidity(self) -> list[str | None]:
        own = self._loaded.certificate
        files = self._files
        try:
            subject = certificates.subject_in(own)
            issued_us = lineage.issued_us(self._loaded.origin)
            revocation = self.revocation(subject.role, subject.name, issued_us)
            refused = None if revocation is None else f"{revocation}: this machine needs a new one"
        except ValueError:
            refused = f"the certificate {files.cert} is of another authority than {files.ca}: copy both again"
        dates = certificates.validity_problem(own, files.cert) or certificates.validity_problem(
            self._authority, files.ca
        )
        return [refused, dates]


def _replace(file: Path, pem: bytes) -> None:
    """Replace a certificate file and keep its mode. This takes a lock, since several processes may renew it at once."""
    directory = os.open(file.parent, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        mode = file.stat().st_mode if file.exists() else 0o644
        replace_file(file, pem.decode())
        file.chmod(mode)
    finally:
        os.close(directory)
