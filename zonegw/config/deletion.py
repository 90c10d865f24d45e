"""[deletion] of zonegw.toml: what happens to the data of deleted images."""

from __future__ import annotations

from dataclasses import dataclass

from raftreg.service.settings import AmountOrZero, CountOrZero


@dataclass(frozen=True, slots=True)
class DeletionRules:
    """How long an operator can undelete."""

    delay_h: AmountOrZero = 0
    """Hours for which the data of a deleted image are kept, while the gateway runs; 0: they are deleted at once."""
    strangers_delay_h: AmountOrZero = 24
    """The same for images that neither an operator nor a gateway of this zone or of the image's home zone has deleted,
    and for those of which a resync shows only that they were deleted, not by whom: a stolen certificate or a wrong
    registry can't destroy data before somebody notices."""
    kept_max_bytes: CountOrZero = 0
    """What the deleted images of one project may take in this zone because of replication rules. Beyond that, its new
    images are not copied here. 0: its quota for each day of the rule's delay and for two more, and at most 100 TiB."""
    release_unconfirmed: bool = False
    """Whether a cut-off zone that is short of room removes the data of all deleted images. If another zone has
    protected one of them meanwhile, that image comes back without its data."""
