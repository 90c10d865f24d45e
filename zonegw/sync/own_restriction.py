"""Keeps the catalogue in step with the list of projects to which an operator has restricted this zone.

The registry filters the changefeed by the list of the moment, and sends nothing about the images that a new list adds
or removes. So each change of the list needs a new bootstrap.
"""

from raftreg.model.restrictions import RestrictedZone
from zonegw.database import restrictions
from zonegw.database.store import Store, Txn
from zonegw.sync.uplink import Uplink


class OwnRestriction:
    """Tracks the restriction by which the uplink filters images, and that with which the catalogue was read."""

    def __init__(self, store: Store, uplink: Uplink, zone: str) -> None:
        self._store = store
        self._uplink = uplink
        self._zone = zone
        self.adopt()

    def adopt(self) -> None:
        """Make the uplink filter by the last known restriction. Call this while the changefeed is closed."""
        self._adopted = restrictions.get(self._store.read(), self._zone)
        self._uplink.restrict(RestrictedZone.of(self._zone, self._adopted["projects"]))

    def has_changed(self) -> bool:
        """Return whether another restriction has arrived since `adopt`."""
        return restrictions.get(self._store.read(), self._zone) != self._adopted

    def needs_bootstrap(self) -> bool:
        return restrictions.of_catalogue(self._store.read()) != self._adopted

    def record_bootstrap(self, txn: Txn) -> None:
        """Record that the catalogue was read completely since `adopt`."""
        if restrictions.of_catalogue(txn) != self._adopted:
            restrictions.set_of_catalogue(txn, self._adopted)
