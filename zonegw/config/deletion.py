"""[deletion] of zonegw.toml: what happens to the data of deleted images."""

from __future__ import annotations

from dataclasses import dataclass

from raftreg.service.settings import AmountOrZero, CountOrZero


@dataclass(frozen=True, slots=True)
class DeletionRules:
    """Settings for retaining the data of deleted images, so that an operator can undelete them."""

    delay_h: AmountOrZero = 0
    """Retention period for the data of a deleted image, in hours of the gateway's running time; 0: none. A replication
    rule or the next two settings may retain them longer. An operator or `release_unconfirmed` may remove them earlier.
    """
    backups_delay_h: AmountOrZero = 24
    """Retention period, in hours, for the data of a deleted backup that no replication rule has copied; 0: none.
    It can end early if the store is full, or if the project exceeds `kept_max_bytes`.
    """
    strangers_delay_h: AmountOrZero = 24
    """Retention period, in hours, for the data of an image that was deleted by anyone other than an operator, this zone
    or the image's home zone. It also applies if a resync doesn't show who deleted the image. It gives operators time to
    react before a stolen certificate or a wrong registry destroys data.
    """
    kept_max_bytes: CountOrZero = 0
    """Size in this zone of one project's deleted images that replication rules retain, from which on the project's new
    images are not replicated here. With 0, it is the project's size quota times (the rule's retention period in days +
    2), and at most 100 TiB. The same bound applies separately to the backups that `backups_delay_h` retains.
    """
    release_unconfirmed: bool = False
    """Whether a partitioned zone that is low on free space removes even the only copy of a deleted image's data,
    without waiting for the registry's confirmation or the retention period. If another zone has protected the image
    meanwhile, the image reappears without its data.
    """
