"""Turns exceptions of files, connections and certificates into explanations for the person who must fix the problem."""

from __future__ import annotations

import errno
import os
import re
import ssl

from raftreg.service.known_time import known_time

# Codes of OpenSSL for a certificate that was refused here.
_NOT_YET_VALID = 9
_EXPIRED = 10
_UNKNOWN_AUTHORITY = (2, 7, 18, 19, 20, 21)
# What the other end of a TLS connection reports, or what OpenSSL finds there.
_ALERTS = {
    "CERTIFICATE_EXPIRED": "it refuses this machine's certificate: by its clock, the certificate has expired",
    "BAD_CERTIFICATE": "it refuses this machine's certificate: by its clock, the certificate is not valid yet",
    "UNKNOWN_CA": "it refuses this machine's certificate, which is of another authority",
    "DECRYPT_ERROR": "it refuses this machine's certificate, which is of another authority",
    "CERTIFICATE_REQUIRED": "it requires a certificate of the cluster",
    "CERTIFICATE_UNKNOWN": "it refuses this machine's certificate",
    "WRONG_VERSION_NUMBER": "it does not use TLS: correct the port, or write http:// instead of https://",
    "HTTP_REQUEST": "the request came without TLS: write https:// instead of http://",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has sent no certificate",
}
# aiohttp's messages when the other end closes a connection instead of responding.
_CLOSED = ("Server disconnected", "Can not write request body")
PORT_IN_USE_ADVICE = "stop the program that listens there, or choose another port"
_ADVICE = {
    errno.EACCES: "run the command as the owner, or change the permissions",
    errno.EPERM: "run the command as the owner, or change the permissions",
    errno.EROFS: "choose another disk, or mount it writable",
    errno.ENOSPC: "free some space",
    errno.EDQUOT: "free some space",
    errno.EADDRINUSE: PORT_IN_USE_ADVICE,
    errno.EADDRNOTAVAIL: "use an address of this machine",
}


def cause_of(error: BaseException) -> str:
    """Describe an exception in a phrase for the end of an error message, with a remedy for common causes."""
    # aiohttp's errors contain the one that matters.
    error = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    if isinstance(error, ssl.SSLCertVerificationError) and hasattr(error, "verify_code"):
        return _refused_certificate(error)
    if reason := re.search(r"\[SSL(?:: (\w+))?\]", str(error)):
        return next((text for name, text in _ALERTS.items() if name in (reason[1] or "")), str(error))
    if isinstance(error, TimeoutError) and error.errno is None:
        return "no response in time"
    if isinstance(error, OSError) and error.errno:
        return _describe_os_error(error)
    text = str(error.args[-1]) if error.args else ""
    if text.startswith(_CLOSED):
        return "the connection was closed without a response; check that this is the port of the API"
    return str(error) or type(error).__name__


def cause_of_unreadable(error: OSError) -> str:
    """Describe why a file that the user has named can't be read, with a remedy for a wrong relative path."""
    if isinstance(error, FileNotFoundError) and not os.path.isabs(error.filename):
        return f"{cause_of(error)}; check the path and the current directory"
    return cause_of(error)


def describe_today() -> str:
    """Return a clause that names the date by which this process checks certificates, and its source."""
    today = known_time.now().date()
    return (
        f"{today} is known to have come" if known_time.is_wall_clock_behind() else f"this machine's clock says {today}"
    )


def _refused_certificate(error: ssl.SSLCertVerificationError) -> str:
    if error.verify_code == _NOT_YET_VALID:
        return f"certificate not valid yet: {describe_today()}"
    if error.verify_code == _EXPIRED:
        return f"certificate has expired: {describe_today()}"
    if error.verify_code in _UNKNOWN_AUTHORITY:
        return "certificate of another authority than those trusted here: check the CA file, or `ssl=` in Python"
    return f"certificate refused: {error.verify_message}"


def _describe_os_error(error: OSError) -> str:
    """Describe an OSError: the file or address, the problem, and a remedy if one is known."""
    problem = os.strerror(error.errno or 0) if (error.errno or 0) > 0 else str(error.strerror)
    # asyncio puts the address of a listener into the text.
    address = re.search(r"address \('([^']*)', (\d+)", str(error))
    names = [str(name) for name in (error.filename, error.filename2) if name is not None]
    where = f"{address[1]}:{address[2]}" if address else " and ".join(names)
    advice = _ADVICE.get(error.errno or 0)
    if not where:
        return problem
    return f"{where}: {problem}; {advice}" if advice else f"{where}: {problem}"
