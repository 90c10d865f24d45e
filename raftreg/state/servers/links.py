"""An index of directed links between servers, which can be read from either end."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from raftreg.state.context import Context
from raftreg.state.encoding.tables import View


def _after(view: View, prefix: bytes) -> Iterator[bytes]:
    return (key.removeprefix(prefix) for key, _ in view.scan(prefix, prefix + b"\xff" * 64))


@dataclass(frozen=True)
class Links:
    """Links from a source server to target servers, by their keys. `forward` and `backward` are row prefixes."""

    forward: bytes
    backward: bytes

    def targets(self, view: View, key: bytes) -> set[bytes]:
        return set(_after(view, self.forward + key))

    def sources(self, view: View, key: bytes) -> Iterator[bytes]:
        return _after(view, self.backward + key)

    def set_targets(self, ctx: Context, key: bytes, wanted: set[bytes]) -> None:
        for target in sorted(wanted ^ self.targets(ctx.view, key)):
            for entry in (self.forward + key + target, self.backward + target + key):
                if target in wanted:
                    ctx.put(entry, b"")
                else:
                    ctx.delete(entry)

    def check_rows(self, view: View, servers: Iterable[bytes]) -> None:
        """Assert that both directions agree, and that only `servers` are sources."""
        pairs = [(key, target) for key in servers for target in self.targets(view, key)]
        assert {*_after(view, self.forward)} == {key + target for key, target in pairs}, "a removed server has links"
        assert {*_after(view, self.backward)} == {target + key for key, target in pairs}, "the reverse links are wrong"
