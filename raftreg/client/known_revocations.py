"""Keeps the revocations of voters and observers for a client, so that it refuses a stolen peer as its server.

They are saved in files, since the next command may reach only that peer. The authority has signed them, so a file needs
no protection against forgery, and several files can be merged.
"""

from __future__ import annotations

import hashlib
import logging
import os
import ssl
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec

from raftreg.credentials.certificates import PemFiles
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.revocations import SERVER_ROLES, Revocation
from raftreg.storage.durable import replace_file

logger = logging.getLogger(__name__)

FILE_NAME = "registry-revocations.json"
# Bounds the signatures that one response of a compromised peer can have verified. The next poll takes the rest.
_NEWS_MAX = 1024


class KnownRevocations:
    """The revoked voters and observers that a client knows of, and its TLS `context`, which refuses them.

    They are saved beside the authority in `files`, and in the `directories`. If all of these are read-only, they are
    saved in the user's state directory. The constructor raises ConfigError if `files` can't be used.
    """

    def __init__(self, files: PemFiles, directories: Sequence[Path] = ()) -> None:
        self._holder = CertificateHolder(files)
        self.context: ssl.SSLContext = self._holder.api_client_context()
        self._files = [directory / FILE_NAME for directory in dict.fromkeys([files.ca.parent, *directories])]
        self._fallback = _users_file(files.ca)
        self._load()

    def __len__(self) -> int:
        return len(self._holder.revocation_list)

    def add(self, revocations: Iterable[Revocation]) -> bool:
        """Enforce and save those of `revocations` that are authentic and concern servers. Return whether any is new."""
        news = list(filter(self._holder.is_authentic, islice(self._unknown(revocations), _NEWS_MAX)))
        if news:
            self._holder.add_revocations(news)
            self._load()  # another process may have saved others
            self._save()
        return bool(news)

    def _unknown(self, revocations: Iterable[Revocation]) -> Iterator[Revocation]:
        known = self._holder.revocation_list
        return (entry for entry in revocations if entry.role in SERVER_ROLES and not known.covers(entry))

    def _load(self) -> None:
        for file in (*self._files, self._fallback):
            with suppress(OSError, ValueError, msgspec.DecodeError):  # the registry will report them again
                saved = msgspec.json.decode(file.read_bytes(), type=list[Revocation])
                self._holder.add_revocations(filter(self._holder.is_authentic, self._unknown(saved)))

    def _save(self) -> None:
        text = msgspec.json.encode(self._holder.revocations).decode()
        is_saved = False
        for file in self._files:
            with suppress(OSError):
                replace_file(file, text)
                is_saved = True
        if is_saved:
            return
        try:
            self._fallback.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self._fallback, text)
        except OSError:
            logger.warning(
                "warning: the revocations of peers can't be saved for the next start: make %s writable, or set "
                "$XDG_STATE_HOME to a writable directory",
                self._files[0].parent,
            )


def _users_file(authority: Path) -> Path:
    """Return the file in the user's state directory for the cluster whose ca.pem is at `authority`."""
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    name = hashlib.sha256(os.fsencode(authority.absolute())).hexdigest()[:16]
    return Path(home, "raftreg", f"{name}-{FILE_NAME}")
