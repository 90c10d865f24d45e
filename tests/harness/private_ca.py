"""Certificates for localhost as operators make them with the `openssl` command."""

import ssl
import subprocess
from pathlib import Path

NAMES = "subjectAltName=IP:127.0.0.1,DNS:localhost"
KINDS = ("authority", "self-signed", "intermediate")


def certified(directory: Path, kind: str = "authority") -> tuple[ssl.SSLContext, Path]:
    """A server's context, made of server.pem and server.key in `directory`, and the file that its clients trust."""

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
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem", directory / "server.key")
    return context, directory / ("server.pem" if kind == "self-signed" else f"{kind}.pem")
