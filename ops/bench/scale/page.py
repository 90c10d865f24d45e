"""The tables of a run, and its verdict."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

from ops.bench.scale import model
from ops.bench.scale.model import Bound, Figures, Size

_SECONDS = ((3600.0, "h"), (60.0, "min"), (1.0, "s"), (1e-3, "ms"), (1e-6, "µs"))
_BYTES = ((2.0**30, "GiB"), (2.0**20, "MiB"), (2.0**10, "KiB"), (1.0, "B"))


def rounded(value: float) -> str:
    """Two significant digits: a repetition changes the others."""
    if math.isinf(value):
        return "never"
    short = float(f"{value:.2g}")
    return f"{short:,.0f}" if short >= 10 else f"{short:g}"


def _in_units(value: float, units: Sequence[tuple[float, str]]) -> str:
    size, name = next((unit for unit in units if value >= unit[0]), units[-1])
    return f"{rounded(value / size)} {name}"


def _time(seconds: float) -> str:
    return _in_units(seconds, _SECONDS)


def _size(count: float) -> str:
    return _in_units(count, _BYTES)


_TOTALS: dict[str, tuple[str, Callable[[float], str]]] = {
    "rows": ("rows of a peer", rounded),
    "database_bytes": ("database of a peer", _size),
    "catalogue_bytes": ("catalogue of a gateway", _size),
    "scrub_s": ("all rows against the digest (`raftreg verify --scrub`), at each peer", _time),
    "bootstrap_peers_s": ("start of an empty gateway, at the peer that it reads", _time),
    "bootstrap_gateway_s": ("the same at the gateway", _time),
}


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def _bounds(bounds: Sequence[Bound], unit: str) -> str:
    rows = ((_name(bound), bound.what, rounded(bound.at)) for bound in sorted(bounds, key=lambda bound: bound.at))
    return _table(("bound, at its default", "what meets it", f"at {unit} (computed)"), rows)


def _name(bound: Bound) -> str:
    return bound.name if " " in bound.name else f"`{bound.name}`"


def _images(measured: Sequence[Size], backup: model.BackupBytes) -> list[str]:
    rows = [[label, *(show(getattr(size, name)) for size in measured)] for name, (label, show) in _TOTALS.items()]
    return [
        "### Images",
        "Times are processor time.",
        _table(("images (measured)", *(f"{size.images:,}" for size in measured)), rows),
        _bounds(model.image_bounds(measured), "images"),
        _table(
            (f"a peer after a year of {model.SERVERS:,} servers", "size (computed)"),
            ((name, _size(count)) for name, count in model.after_a_year(backup).items()),
        ),
    ]


def _distance(figures: Figures, clients: int) -> list[str]:
    distances = figures.distances
    ceilings = [model.ceiling_per_s(one.round_trip_ms / 1000, figures.create_bytes) for one in distances]
    rows = (
        ("create, one client (measured)", *(_time(one.write_s) for one in distances)),
        ("linearizable read at the leader (measured)", *(_time(one.leader_read_s) for one in distances)),
        ("linearizable read at a follower (measured)", *(_time(one.follower_read_s) for one in distances)),
        (
            f"linearizable reads per second, {clients} clients (measured)",
            *(rounded(one.reads_per_s) for one in distances),
        ),
        (f"creates per second, {clients} clients (measured)", *(rounded(one.writes_per_s) for one in distances)),
        ("creates per second in batches (measured)", *(rounded(one.batched_per_s) for one in distances)),
        (f"the most that `{ceilings[0][1]}` allows (computed)", *(rounded(per_s) for per_s, _ in ceilings)),
    )
    return [
        "### Distance",
        f"Times are medians of elapsed time. A create adds {_size(figures.create_bytes)} to the log (measured).",
        _table(("round trip between the peers", *(f"{one.round_trip_ms} ms" for one in distances)), rows),
        _bounds(model.distance_bounds(), "a round trip in ms"),
    ]


def verdict(figures: Figures) -> str:
    """One line: the first bound of images, and the cost of the longest distance."""
    images, far = model.first(model.image_bounds(figures.sizes)), figures.distances[-1]
    return (
        f"scale: the first bounds are at {rounded(images.at)} images ({images.name}); "
        f"a create takes {_time(far.write_s)} at {far.round_trip_ms} ms between peers"
    )


def tables(figures: Figures, origin: str, clients: int) -> str:
    """Markdown that begins with `origin` and ends with the verdict."""
    parts = [origin, *_images(figures.sizes, figures.backup), *_distance(figures, clients), verdict(figures)]
    return "\n\n".join(parts) + "\n"
