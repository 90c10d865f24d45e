"""Certificates of servers on localhost."""

import ssl
import subprocess
from pathlib import Path

from raftreg.credentials import certificates

NAMES = "subjectAltName=IP:127.0.0.1,DNS:localhost"
KINDS = ("authority", "self-signed", "intermediate")


def certified(directory: Path) -> tuple[ssl.SSLContext, Path]:
    """Issue a certificate for localhost. Return the server's TLS context, and the CA file that its clients trust.

    The certificate and its key are server.pem and server.key in `directory`.
    """
    authority = certificates.create_authority("tests")
    credentials = certificates.create_credentials(
        authority, certificates.Subject("server", "peer"), ["127.0.0.1", "localhost"]
    )
    (directory / "authority.pem").write_bytes(certificates.certificate_pem(authority.certificate))
    (directory / "server.pem").write_bytes(credentials.pem)
    (directory / "server.key").write_bytes(certificates.key_pem(credentials.key))
    return _context(directory), directory / "authority.pem"


def by_openssl(directory: Path, kind: str) -> tuple[ssl.SSLContext, Path]:
    """Issue a certificate as `certified` does, but with the `openssl` command, as operators do. `kind` is one of KINDS.

    Such certificates lack extensions that strict clients require.
    """

    def openssl(line: str) -> None:
        subprocess.run(["openssl", *line.split()], cwd=directory, check=True, capture_output=True)

    def request(name: str, more: str) -> None:
        openssl(f"req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -subj /CN={name} {more}")

    def issue(name: str, issuer: str, extension: str) -> None:
        (directory / "ext").write_text(extension)
        request(name, "-out csr")
        openssl(f"x509 -req -in csr -CA {issuer}.pem -CAkey {issuer}.key -set_serial 7 -extfile ext -out {name}.pem")

    if kind == "self-signed":
        request("server", f"-x509 -addext {NAMES} -out server.pem")
    else:
        request("authority", "-x509 -out authority.pem")
        if kind == "intermediate":
            issue(kind, "authority", "basicConstraints=CA:TRUE")
        issue("server", kind, NAMES)
    return _context(directory), directory / ("server.pem" if kind == "self-signed" else f"{kind}.pem")


def _context(directory):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem", directory / "server.key")
    return context
