"""Names that `make bench` and `make soak` still accept, although other runs, tests or the manual took their place."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Retired:
    """What has replaced a run. `instead` says where to find its result now, and `runs` are started in its place."""

    instead: str
    runs: tuple[str, ...] = ()


RETIRED: dict[tuple[str, str], Retired] = {
    ("bench", "ceilings"): Retired("Its result is in docs/design/registry.md#why-not."),
    ("bench", "scale"): Retired("`make soak ARGS=millions` measures millions of images.", ("state", "distance")),
    ("soak", "gateways"): Retired("Simulated gateways show what many zones cost the registry.", ("zones",)),
    ("soak", "checker"): Retired("tests/chaos/test_linearizability.py checks long histories."),
    ("soak", "identity"): Retired("tests/zonegw/identity/test_keystone.py shows that a confirmed token is cached."),
    ("soak", "console"): Retired("tests/system/test_console.py shows faults on the page, and prints how soon."),
}
"""By make target and name."""


def resolve(target: str, names: Sequence[str], known: Iterable[str]) -> list[str]:
    """Return the runs to start for `names`, or all `known` runs for no names. Print a line for each retired name.

    A run that takes the place of another is not added twice. Raises ValueError for an unknown name.
    """
    known = list(known)
    if unknown := [name for name in names if name not in known and (target, name) not in RETIRED]:
        raise ValueError(f"{unknown[0]} is not one of {', '.join(known)}")
    runs: list[str] = []
    for name in names or known:
        if retired := RETIRED.get((target, name)):
            replaced = f"is replaced by {' and '.join(retired.runs)}" if retired.runs else "is no longer a run"
            print(f"{target} {name} {replaced}. {retired.instead}", flush=True)
            runs += [run for run in retired.runs if run not in names and run not in runs]
        else:
            runs.append(name)
    return runs
