"""`python -m raftreg.peer.copy_state`: copies the registry's state for a snapshot; see
`raftreg.storage.snapshot_copy`."""

from __future__ import annotations

from raftreg.state.integrity.scrub import checked_rows
from raftreg.state.machine import applied_index
from raftreg.storage.snapshot_copy import main

if __name__ == "__main__":
    main(applied_index, checked_rows)
