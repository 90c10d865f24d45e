"""Single-use invitations, which a new peer or gateway fetches with its join token.

The first request for an invitation *claims* it with a secret that stays in the directory of the new peer or gateway.
So a command that was interrupted can be repeated there, and the token is worthless anywhere else.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from raftreg import errors
from raftreg.storage.directories import CLAIM_FILE

HEADER_CLAIM = "X-Raftreg-Claim"
KEPT_S = 3600.0
KEPT_MAX = 64


@dataclass
class _Invitation:
    sealed: bytes
    since: float
    claim: bytes | None = None


class Invitations:
    """An in-memory store of the encrypted invitations that new peers and gateways fetch with their join tokens.

    It keeps the latest KEPT_MAX, each for KEPT_S.
    """

    def __init__(self) -> None:
        self._kept: dict[str, _Invitation] = {}

    def keep(self, join: str, sealed: bytes) -> None:
        """Store an encrypted invitation under the ID `join`, unless one with that ID is stored already."""
        if join not in self._kept:
            self._kept = dict([*self._kept.items()][1 - KEPT_MAX :])
            self._kept[join] = _Invitation(sealed, time.monotonic())

    def take(self, join: str, claim: str | None) -> bytes | None:
        """Return the invitation `join` and bind it to the secret `claim`. Return None if it is unknown or has expired.

        Raises Conflict if it was taken with another claim. A request without a claim can't be repeated.
        """
        kept = self._kept.get(join)
        if kept is None or time.monotonic() - kept.since >= KEPT_S:
            return None
        claimed = (claim or secrets.token_hex()).encode(errors="replace")
        kept.claim = kept.claim or claimed
        if not secrets.compare_digest(kept.claim, claimed):
            raise errors.Conflict(
                "this token was used already, on another machine or for another directory: get a new one. If that was "
                "not you, treat the certificate that it stands for as stolen"
            )
        return kept.sealed


@contextmanager
def claim_of(directory: Path, join: str) -> Iterator[str]:
    """Yield the secret with which `directory` claims the invitation `join`; it is derived from a file in the directory.

    File and directory are created if needed, and are then removed again if the block fails.
    """
    directory = directory.resolve()
    file = directory / CLAIM_FILE
    was_there = directory.exists()
    has_secret = file.exists() and file.stat().st_size > 0
    if not has_secret:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.unlink(missing_ok=True)
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as out:
            out.write(secrets.token_hex())
            if os.geteuid() == 0:
                os.fchown(out.fileno(), directory.stat().st_uid, directory.stat().st_gid)
    try:
        yield hashlib.sha256(file.read_bytes() + join.encode()).hexdigest()
    except Exception:
        with suppress(OSError):
            if not has_secret:
                file.unlink()
            if not was_there:
                directory.rmdir()
        raise
