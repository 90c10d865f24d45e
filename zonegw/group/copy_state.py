"""`python -m zonegw.group.copy_state`: copies a group's state for a snapshot; see `raftreg.storage.snapshot_copy`."""

from raftreg.storage.snapshot_copy import main
from zonegw.group.state import applied_index, checked_rows

if __name__ == "__main__":
    main(applied_index, checked_rows)
