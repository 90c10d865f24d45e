"""Issues and reads the certificates of a cluster, and tries them in a TLS handshake."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import Any

from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Authority, Subject, subject_of


def certificate(directory: Path) -> Subject | None:
    """Return the subject of the certificate in `directory`/tls."""
    import ssl

    decoded: Any = ssl._ssl._test_decode_cert(str(directory / "tls" / "cert.pem"))  # type: ignore[attr-defined]
    return subject_of(decoded)


def issue(authority: Authority, directory: Path, subject: Subject) -> TlsFiles:
    return certificates.issue(authority, subject, directory / subject.name / "tls")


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
