"""Issues and reads the certificates of a cluster, and tries them in a TLS handshake."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import re
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.config import TlsFiles
from raftreg.credentials import certificates, renewal
from raftreg.credentials.certificates import Authority, Subject, subject_of
from raftreg.credentials.holder import LoadedCertificates


def certificate(directory: Path) -> Subject | None:
    """Return the subject of the certificate in `directory`/tls."""
    import ssl

    decoded: Any = ssl._ssl._test_decode_cert(str(directory / "tls" / "cert.pem"))  # type: ignore[attr-defined]
    return subject_of(decoded)


def issue(authority: Authority, directory: Path, subject: Subject) -> TlsFiles:
    return certificates.issue(authority, subject, directory / subject.name / "tls")


@contextlib.contextmanager
def days_ago(days: int) -> Iterator[None]:
    """Date the authorities and certificates that the block creates that many days back."""
    from_now = certificates._from_now
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_from_now", lambda span: from_now(span - datetime.timedelta(days=days)))
        yield


def renewal_of(files: TlsFiles, voter: TlsFiles) -> bytes:
    """Return the cert.pem that a voter would send today to the holder of `files`."""
    issuer = LoadedCertificates.read(voter).issuer
    assert issuer is not None
    return renewal.sign(issuer, LoadedCertificates.read(files).origin)


def days_left(metrics: str, metric: str = "end") -> dict[str, int]:
    """Return the days until the times in the metric `*_certificate_METRIC_timestamp_seconds`, by its label."""
    found = re.findall(rf'(?m)^\w+_certificate_{metric}_timestamp_seconds{{certificate="(\w+)"}} (\S+)', metrics)
    return {kind: round((float(time_s) - time.time()) / 86_400) for kind, time_s in found}


async def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[Subject | None, Subject | None]:
    """Exchange one byte over TLS.

    Return the client's subject as the server sees it, and the server's as the client sees it.
    """
    seen: asyncio.Future[Subject | None] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.set_result(certificates.subject_of(writer.get_extra_info("peercert")))
        writer.write(await reader.readexactly(1))
        writer.close()

    async with asyncio.timeout(10), await asyncio.start_server(serve, "127.0.0.1", 0, ssl=server) as listener:
        port = listener.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client)
        try:
            writer.write(b"x")
            await reader.readexactly(1)
            return await seen, certificates.subject_of(writer.get_extra_info("peercert"))
        finally:
            writer.close()
