"""Stores the voters that the registry reports to a client, once they differ from the configured voters.

They are saved in a file, since all configured voters may have been replaced when the client starts again.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Sequence
from pathlib import Path

from raftreg.service.causes import cause_of
from raftreg.storage.durable import replace_file

logger = logging.getLogger(__name__)

LEARNT_MAX = 32


def _name(voter: str) -> str:
    return re.split("[=~]", voter, maxsplit=1)[0]


class KnownEndpoints:
    """The voters that the registry has reported, saved in `file` across restarts.

    `configured` are the URLs in the configuration. A file that was saved with other URLs belongs to another registry,
    and is ignored.
    """

    def __init__(self, configured: Sequence[str], file: Path | None) -> None:
        self._configured = sorted(configured)
        self._file = file
        self.learnt: list[str] = self._read()

    def _read(self) -> list[str]:
        try:
            kept = json.loads(self._file.read_text(encoding="utf-8")) if self._file is not None else {}
            return [str(voter) for voter in kept["learnt"]] if kept.get("configured") == self._configured else []
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            return []  # the registry will report the voters again

    def learn(self, text: str) -> bool:
        """Store the voters listed in a response header, and return whether the list has changed.

        Different peers may report different additional URLs of a voter (NAME~URL); these accumulate.
        """
        voters = text.split()
        if set(map(_name, voters)) == set(map(_name, self.learnt)):
            moved = {_name(voter) for voter in voters if not re.match("[^=]*(~|$)", voter)}
            voters += [old for old in self.learnt if "~" in old and _name(old) not in moved and old not in voters]
        voters = voters[:LEARNT_MAX]
        if set(voters) == set(self.learnt):
            return False
        self.learnt = voters
        if self._file is not None:
            try:
                replace_file(self._file, json.dumps({"configured": self._configured, "learnt": voters}))
            except OSError as error:
                logger.warning("the registry's endpoints can't be saved for the next start: %s", cause_of(error))
        return True
