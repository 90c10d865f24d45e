"""Fetches the invitation that `raftreg gateway add` stored in the registry for a new gateway
(`raftreg.offline.joining`).
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.offline.joining import GatewayInvitation as GatewayInvitation


def fetch_invitation(token: str, directory: Path | None = None) -> GatewayInvitation:
    """Fetch a new gateway's invitation from the registry with a join token.

    If `directory` is given, the token afterwards works only for that directory. Raises RuntimeError with the reason and
    the remedy.
    """
    try:
        return asyncio.run(joining.fetch(token, GatewayInvitation, "raftreg gateway add", directory))
    except InitError as error:
        raise RuntimeError(str(error)) from None


def is_of_cluster(token: str, ca: bytes) -> bool:
    """Return whether a certificate authority in the PEM bundle `ca` issued the join token, even if that has expired."""
    with suppress(InitError, ValueError):
        certificate = joining.Token.parse(token, may_have_expired=True).cert
        for authority in x509.load_pem_x509_certificates(ca):
            with suppress(InvalidSignature, ValueError):
                certificate.verify_directly_issued_by(authority)
                return True
    return False
