"""The digest and scrub functions with which the Raft layer checks the registry's state for corruption."""

from __future__ import annotations

from raftreg.raft.digests import StateChecks
from raftreg.state.encoding.tables import DIGEST_VERSION
from raftreg.state.integrity.invariants import digest
from raftreg.state.integrity.scrub import Pass, checked_rows

STATE_CHECKS = StateChecks(
    version=DIGEST_VERSION,
    digest=digest,
    begin_pass=Pass,
    checked_rows=checked_rows,
    copy_module="raftreg.peer.copy_state",
)
