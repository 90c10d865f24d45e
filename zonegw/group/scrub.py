"""Scrubs a group's replicated state: verifies each row against its checksum, and their sum against the state's digest.

The digest is optional, also in a snapshot from another peer. A scrub makes a missing one; until then the peer can't
compare its state with those of other peers.
"""

from raftreg.raft.digests import StateChecks
from raftreg.storage.view import RowWatch, View
from zonegw.database.checksums import checksum, is_intact
from zonegw.group import state

# Findings are capped because a disk that loses whole pages corrupts very many rows.
_FINDINGS_MAX = 20


class Pass:
    """One pass that verifies the checksums of the replicated state, in bounded steps.

    `watch` has the sum of the checksums so far, which log entries that are applied meanwhile adjust.
    """

    def __init__(self) -> None:
        self.watch = RowWatch()
        self.watch.position = state.HEAD + b"\x00"
        self.rows = 0
        self.findings: list[str] = []

    def step(self, view: View, rows_max: int, bytes_max: int) -> bool:
        """Verify the next rows, up to `rows_max` and about `bytes_max` but at least one. Return whether the scrub is
        complete.
        """
        rows_end = self.rows + rows_max
        size = 0
        for key, row in view.scan(self.watch.position, state.PARTS):
            if self.rows >= rows_end or size >= bytes_max:
                return False
            if not is_intact(key, row) and len(self.findings) < _FINDINGS_MAX:
                self.findings.append(f"the checksum of row {key.hex():.80} does not match")
            self.watch.total += checksum(row)
            self.watch.position = key + b"\x00"
            self.rows += 1
            size += len(key) + len(row)
        self._conclude(view)
        return True

    def _conclude(self, view: View) -> None:
        head = state.read_head(view)
        total = self.watch.total % state.DIGEST_MODULUS
        if head.digest not in (None, total):
            self.findings.append(state.DIGEST_MISMATCH)
        elif head.digest is None and head.applied and not self.findings:
            head.digest = total
            state.write_head(view, head)


def _digest(view: View) -> str | None:
    digest = state.read_head(view).digest
    return None if digest is None else digest.to_bytes(8, "little").hex()  # messages show the beginning


STATE_CHECKS = StateChecks(
    version=1, digest=_digest, begin_pass=Pass, checked_rows=state.checked_rows, copy_module="zonegw.group.copy_state"
)
