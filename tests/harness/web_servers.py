"""Servers that `make deps` installs, on loopback."""

import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from chaos.cluster import environment, processes, programs
from tests.harness.registry import free_ports

START_S = 120


@contextlib.contextmanager
def serving(name: str, arguments: list[str], directory: Path, port: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program, and yield its process once it listens on the port. Its output goes to NAME.log."""
    program = programs.program(name) or name
    log = directory / f"{name}.log"
    env = environment.clean(os.environ)

    def listens() -> bool:
        assert process.poll() is None, log.read_text()[-2000:]
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with log.open("ab") as out:
        process = subprocess.Popen([program, *arguments], cwd=directory, env=env, stdout=out, stderr=out)
    try:
        assert processes.wait_until(listens, START_S), log.read_text()[-2000:]
        yield process
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def tinyproxy(directory: Path) -> Iterator[str]:
    """Run an HTTP proxy, and yield its URL, which includes the user and password."""
    (port,) = free_ports(1)
    (directory / "proxy.conf").write_text(f"Port {port}\nListen 127.0.0.1\nBasicAuth site hunter2\nLogLevel Connect\n")
    with serving("tinyproxy", ["-d", "-c", "proxy.conf"], directory, port):
        yield f"http://site:hunter2@127.0.0.1:{port}"


@contextlib.contextmanager
def nginx(directory: Path, port: int, *, tls: bool = True) -> Iterator[subprocess.Popen[bytes]]:
    """Run nginx, which serves the file `image` as /length, /chunks and /none, named after the framing of the response.

    `?rate=1m` limits the throughput.
    """
    unsized = "sub_filter_types *; sub_filter 'not in any image' '';"
    framings = {"length": "", "chunks": unsized, "none": f"{unsized} chunked_transfer_encoding off;"}
    places = "".join(f"location = /{name} {{ alias {directory}/image; {more} }}" for name, more in framings.items())
    temporary = "".join(f"{name}_temp_path tmp;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    secure = "ssl; ssl_certificate server.pem; ssl_certificate_key server.key; ssl_protocols TLSv1.3" if tls else ""
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {temporary}"
        f"server {{ listen 127.0.0.1:{port} {secure}; limit_rate $arg_rate; {places} }} }}"
    )
    with serving("nginx", ["-p", str(directory), "-c", "nginx.conf", "-e", "stderr"], directory, port) as process:
        yield process
