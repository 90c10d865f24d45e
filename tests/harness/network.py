"""A pytest plugin that fails a test if it contacts or resolves a host that it did not set up.

There are two guards. Python's sockets in the test's process refuse such a host, and the failure names it. And where the
system allows it (Linux, as root), each process of pytest runs in a network namespace that has only loopback. That holds
for child processes and native libraries too: a name server in the namespace notes what they look up, and the kernel
counts what they try to send elsewhere.
"""

import contextlib
import ctypes
import fcntl
import ipaddress
import os
import re
import socket
import ssl
import struct
import sys
import threading
from collections import Counter
from pathlib import Path

import pytest

from tests.harness import commands

# The namespace has this address too, for tests of clients that don't come from 127.0.0.0/8.
SECOND_ADDRESS = "198.18.0.1"
NO_NAMESPACE = "a network namespace needs Linux and root"

_NAMESPACE = "/proc/thread-self/ns/net"
_CLONE_NEWNET = 0x40000000
_SIOCSIFFLAGS, _SIOCSIFADDR, _SIOCSIFNETMASK = 0x8914, 0x8916, 0x891C
_libc = ctypes.CDLL(None, use_errno=True)
_AUTHORITIES = "SSL_CERT_FILE"
_MACHINE_AUTHORITIES = os.environ.get(_AUTHORITIES, ssl.get_default_verify_paths().openssl_cafile)
_outer = _inner = None
_refused = []
_counted = Counter()
name_servers = []
# By host name: the function that takes its queries, as (query, reply). `tests.harness.name_server` sets them up.
served_names = {}


def is_isolated():
    """Return whether this process has its own network namespace."""
    return _inner is not None


def unshare():
    """Move this thread, and what it starts later, into a new network namespace. Return False if that is not allowed."""
    return _libc.unshare(_CLONE_NEWNET) == 0


def pytest_configure(config):
    config.addinivalue_line("markers", "probes_ipv6: runs a program that asks the kernel whether IPv6 has a route")
    sys.addaudithook(_audit)


def pytest_collection_finish():
    """Enter a network namespace if allowed, and start its name servers. Only processes that run tests get here."""
    global _outer, _inner
    # No test needs a public certificate authority, and loading them all takes 20 % of a server's start.
    os.environ[_AUTHORITIES] = os.devnull
    if sys.platform != "linux" or is_isolated():
        return
    _outer = os.open(_NAMESPACE, os.O_RDONLY)
    if not unshare():
        return
    _inner = os.open(_NAMESPACE, os.O_RDONLY)
    os.environ.pop("TOXIPROXY_URL", None)
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", 1))
    servers = _configured_name_servers()
    for address in (SECOND_ADDRESS, *servers):
        if not address.startswith("127."):
            add_address(address)
    for address in servers:
        listener = socket.socket(type=socket.SOCK_DGRAM)
        listener.bind((address, 53))
        name_servers.append(listener)
        threading.Thread(target=_refuse_names, args=[listener], daemon=True).start()


def add_address(address):
    """Give this process's own network namespace a further IPv4 address, for the rest of the run."""
    assert is_isolated(), NO_NAMESPACE
    label = b"lo:" + socket.inet_aton(address).hex().encode()
    with socket.socket() as control:
        for request, value in ((_SIOCSIFADDR, address), (_SIOCSIFNETMASK, "255.255.255.255")):
            fcntl.ioctl(control, request, struct.pack("16sH2x4s16x", label, socket.AF_INET, socket.inet_aton(value)))


def _configured_name_servers():
    file = Path("/etc/resolv.conf")
    text = file.read_text() if file.exists() else ""
    return set(re.findall(r"(?m)^nameserver\s+([\d.]+)\s*$", text)) or {"127.0.0.1"}


def _refuse_names(listener):
    """Run the namespace's name server: pass on queries for `served_names`, and record and refuse all others."""
    while True:
        query, client = listener.recvfrom(4096)
        labels = []
        rest = query[12:]
        while rest and rest[0]:
            labels.append(rest[1 : 1 + rest[0]])
            rest = rest[1 + rest[0] :]
        name = b".".join(labels).decode(errors="replace")
        if serve := served_names.get(name):
            serve(query, lambda response, client=client: listener.sendto(response, client))
            continue
        if not any(name.startswith(f"{served}.") for served in list(served_names)):  # with a search domain
            _refused.append(name)
        listener.sendto(query[:2] + b"\x81\x83" + query[4:], client)


@contextlib.contextmanager
def installing_packages():
    """Give the machine's network to the processes that this thread starts in the block. For pip, never the product."""
    commands.programs()  # started in the block, its server would run all later commands in the machine's network
    _enter(_outer)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(_AUTHORITIES, _MACHINE_AUTHORITIES)
            yield
    finally:
        _enter(_inner)


def _enter(namespace):
    if is_isolated() and _libc.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "can't change the network namespace")


def unroutable():
    """Count the connections and datagrams that found no route in this thread's namespace, by IP version."""
    tables = Path("/proc/thread-self/net")
    names, values = (line.split() for line in (tables / "snmp").read_text().splitlines()[:2])
    count = Counter(ipv4=int(values[names.index("OutNoRoutes")]))
    with contextlib.suppress(FileNotFoundError):
        count["ipv6"] = int((tables / "snmp6").read_text().partition("Ip6OutNoRoutes")[2].split(maxsplit=1)[0])
    return count


def _address(host):
    """Parse `host` as an IP address. Return None if it is a name."""
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        return getattr(address, "ipv4_mapped", None) or address
    with contextlib.suppress(OSError, ValueError):
        return ipaddress.ip_address(socket.inet_aton(host))
    return None


def _audit(event, arguments):
    """Refuse and record a lookup of, or a connection to, a host that the test did not set up."""
    if event in {"socket.getaddrinfo", "socket.gethostbyname"}:
        host = arguments[0]
        sends = False
    elif event in {"socket.connect", "socket.sendto"} and isinstance(arguments[1], tuple):
        host = arguments[1][0]
        sends = True
    else:
        return
    host = host.decode(errors="replace") if isinstance(host, bytes) else host
    if not isinstance(host, str) or host.lower() in ("", "localhost", *served_names):
        return
    address = _address(host)
    # In the namespace, only what a test has set up has a route.
    if address is None or (sends and not (is_isolated() or address.is_loopback or address.is_unspecified)):
        if address or ":" not in host:  # a malformed address is no host
            _refused.append(host)
        raise socket.gaierror(socket.EAI_NONAME, f"the test has not set up {host}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Fail a test that tried to reach another host, even if the product handled the error and the test passed."""
    global _counted
    try:
        result = yield
    finally:
        contacts = sorted(set(_refused))
        _refused.clear()
        before = _counted
        _counted = unroutable() if is_isolated() else Counter()
    new = _counted - before
    if attempts := new["ipv4"] if item.get_closest_marker("probes_ipv6") else new.total():
        contacts.append(f"{attempts} attempts without a route (`strace -f -e trace=network` shows them)")
    if contacts:
        pytest.fail(f"contact with hosts that the test did not set up: {', '.join(contacts)}", pytrace=False)
    return result
