"""Passes the registry's time to a group's witnesses, which need it for the floor of their known time.

A witness reaches neither the registry nor the gateways' API. So the leader writes the time into the zone's database.
"""

from raftreg.service.known_time import known_time
from raftreg.service.workers import Worker
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.errors import GatewayError

_CHECK_PERIOD_S = 1.0
# A witness needs the time only for certificates, and each write costs an idle group a sync.
_WRITE_PERIOD_S = 3600


def writer(store: Store) -> Worker:
    """Return the leader's worker that stores the registry's time every hour, and whenever that time has jumped."""

    async def write_if_due() -> None:
        time_s = known_time.registry_s()
        if time_s is not None and abs(time_s - (store.read().row(schema.REGISTRY_TIME) or 0)) >= _WRITE_PERIOD_S:
            with store.transaction() as txn:
                txn.set_row(schema.REGISTRY_TIME, time_s)

    return Worker(write_if_due, _CHECK_PERIOD_S, retry_on=(GatewayError,))


class Reader:
    """Takes the registry's time from a witness's copy of the zone's database, `rows`."""

    def __init__(self, rows: Txn) -> None:
        self._rows = rows
        self._last_s: float | None = None

    def worker(self) -> Worker:
        return Worker(self._read, _CHECK_PERIOD_S, retry_on=(GatewayError,))

    async def _read(self) -> None:
        time_s = self._rows.row(schema.REGISTRY_TIME)
        if time_s is None or time_s == self._last_s:
            return
        if self._last_s is None:  # it may have been written long before this start
            known_time.note_passed(time_s)
        else:
            known_time.note_registry_time(time_s)
        self._last_s = time_s
