"""An index of the servers that depend on another server's backups, because those contain a volume that both share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftreg.state.context import Context
from raftreg.state.encoding.tables import SERVERS, View

_HOLDERS = SERVERS + b"x"
_DEPENDENTS = SERVERS + b"y"


def _after(view: View, prefix: bytes) -> Iterator[bytes]:
    return (key.removeprefix(prefix) for key, _ in view.scan(prefix, prefix + b"\xff" * 64))


def holders(view: View, key: bytes) -> set[bytes]:
    """Return the keys of the servers whose backups contain shared volumes of the server `key`."""
    return set(_after(view, _HOLDERS + key))


def dependents(view: View, key: bytes) -> Iterator[bytes]:
    return _after(view, _DEPENDENTS + key)


def set_holders(ctx: Context, key: bytes, wanted: set[bytes]) -> None:
    for holder in sorted(wanted ^ holders(ctx.view, key)):
        for entry in (_HOLDERS + key + holder, _DEPENDENTS + holder + key):
            if holder in wanted:
                ctx.put(entry, b"")
            else:
                ctx.delete(entry)


def check_rows(view: View, servers: Iterable[bytes]) -> None:
    """Assert that both directions of the index of shared volumes agree, and that only `servers` depend on others."""
    pairs = [(key, holder) for key in servers for holder in holders(view, key)]
    assert {*_after(view, _HOLDERS)} == {key + holder for key, holder in pairs}, "a removed server has shared volumes"
    assert {*_after(view, _DEPENDENTS)} == {holder + key for key, holder in pairs}, "the index of dependents is wrong"
