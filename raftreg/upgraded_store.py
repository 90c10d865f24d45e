"""Upgrades a registry peer's store that an earlier release has written (`raftreg.state.first_release`).

The upgrade is one transaction, so it starts again after a crash.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress

from raftreg.state import first_release
from raftreg.state.encoding.tables import DamagedHead, Rules, UnknownLevel, read_head, unpack
from raftreg.state.integrity.scrub import Pass
from raftreg.storage.store import Store

logger = logging.getLogger(__name__)

# The findings that the scrubs of 32406e3 and 922449c report for each other's index of data keys.
_OF_THE_INDEX = re.compile(r"a scrub found that row (I:\w+: \d+ rows of its listing indexes are missing|L:13)")
_STEP_ROWS = 10_000
_STEP_BYTES = 8 << 20


def may_be_wrongly_marked(store: Store) -> bool:
    """Return whether the store's corruption mark may be a false alarm about the index of data keys.

    Releases 32406e3 and 922449c each mistake the other's form of that index for corruption.
    """
    return _OF_THE_INDEX.match(store.damage() or "") is not None


class UpgradedStore(Store):
    """A peer's LMDB database, which upgrades a state that an earlier release has written.

    The running peer uses this class, and so does `stored_peer.writable` for offline commands.
    """

    def upgrade(self) -> None:
        try:
            head = read_head(self.view())
        except (DamagedHead, UnknownLevel):
            return  # every reader of the state reports it
        is_marked = may_be_wrongly_marked(self)
        if head.rules is not Rules.UNKNOWN and not is_marked:
            return
        first_release.record_rules(self.view(), self._logged_rules(head.applied))
        if is_marked and self._is_sound():
            logger.warning("%s was marked as corrupt by mistake: all of its rows are intact", self.path)
            self.clear_damage()
        if self.damage() is None and head.applied:
            self.commit()

    def flip_generation(self) -> None:
        super().flip_generation()
        if read_head(self.view()).rules is Rules.UNKNOWN:
            first_release.record_rules(self.view(), quickly=True)  # a running peer must not stand still for long

    def _logged_rules(self, applied: int) -> Rules:
        for entry in self.log_back_from(applied):
            with suppress(ValueError, TypeError):  # an entry without commands
                _, _, commands = unpack(entry.command[1:])
                if (shown := first_release.rules_of(commands)) is not Rules.UNKNOWN:
                    return shown
        return Rules.UNKNOWN

    def _is_sound(self) -> bool:
        scrub = Pass()
        while not (scrub.step(self.view(), _STEP_ROWS, _STEP_BYTES) or scrub.findings):
            pass
        return not scrub.findings
