"""Formats a replication rule as English sentences, or as the options of `rule set` that create it."""

from __future__ import annotations

from typing import Any, NamedTuple

from raftreg.cli.connection import UNITS_S, quoted
from raftreg.model import retention
from raftreg.service.human_values import duration_in_words, listed
from raftreg.state.schema import Rule

_LISTS = {"from_zones": "--from", "projects": "--project", "tags": "--tag", "to_zones": "--to"}


class Option(NamedTuple):
    """An option of `rule set` with one value. Only --property has a `name`."""

    flag: str
    name: str
    value: str

    def __str__(self) -> str:
        return f"{self.flag} {quoted(f'{self.name}={self.value}' if self.name else self.value)}"


def selectors(rule: Rule) -> list[Option]:
    """Return the options that select the rule's images."""
    fields: dict[str, Any] = {**rule}
    given = [Option("--property", name, value) for name, value in rule.get("properties", {}).items()]
    lists = (item for item in _LISTS.items() if item[0] != "to_zones")
    return given + [Option(flag, "", value) for field, flag in lists for value in fields.get(field, ())]


def as_options(rule: Rule) -> str:
    """Return the options of `rule set` that make this rule."""
    fields: dict[str, Any] = {**rule}
    given = selectors(rule) + [Option("--to", "", zone) for zone in rule.get("to_zones", ())]
    given += [Option(f"--{name}", "", str(fields[name])) for name in ("copies", "store") if name in rule]
    if (keep_s := rule.get("keep_s")) is not None:
        unit = next(unit for unit in "dhms" if keep_s % UNITS_S[unit] == 0)
        given.append(Option("--keep", "", f"{keep_s // UNITS_S[unit]}{unit}" if keep_s else "0"))
    return " ".join(map(str, given))


def in_words(rule: Rule) -> str:
    """Describe a replication rule in English sentences."""
    images = ["Images" if selectors(rule) else "All images"]
    if "from_zones" in rule:
        images.append(f"from zone {listed(rule['from_zones'], 'or')}")
    if "projects" in rule:
        images.append(f"of project {listed([*map(quoted, rule['projects'])], 'or')}")
    marks = [f"the property {quoted(f'{name}={value}')}" for name, value in rule.get("properties", {}).items()]
    marks += [f"the tag {quoted(tag)}" for tag in rule.get("tags", ())]
    if marks:
        images.append(f"with {listed(marks)}")
    targets = rule.get("to_zones", [])
    place = f"get a copy in {listed(targets)}"
    if "copies" in rule:
        among = f"chosen from {listed(targets)}" if targets else "the next by name"
        place = f"live in {rule['copies']} zones: their own, and {rule['copies'] - 1} more, {among}"
    store = f", in the store {rule['store']}" if "store" in rule else ""
    keep_s = retention.period_s(rule)
    keep = (
        f" A copy outlives its image by {duration_in_words(keep_s)}." if keep_s else " A copy has no retention period."
    )
    return f"{' '.join(images)} {place}{store}.{keep}"


def changes(old: Rule, new: Rule) -> list[str]:
    """Return a sentence for each of these changes of a rule: a shorter --keep, zones dropped from --to, a lower
    --copies, and another --store.

    Other changes are not described, such as a switch between --to and --copies, or in which images the rule covers.
    """
    sentences = []
    before_s = retention.period_s(old)
    after_s = retention.period_s(new)
    if after_s < before_s:
        now = duration_in_words(after_s) if after_s else "no retention"
        sentences.append(
            f"--keep gets shorter: {now} in place of {duration_in_words(before_s)}. Existing copies keep their "
            "retention period."
        )
    ended = [zone for zone in old.get("to_zones", ()) if zone not in new.get("to_zones", ())]
    if "to_zones" in new and ended:
        sentences.append(f"The rule makes no more copies in {listed(ended)}. Existing copies stay.")
    if new.get("copies", float("inf")) < old.get("copies", 0):
        sentences.append(f"Images live in {new['copies']} zones in place of {old['copies']}. Existing copies stay.")
    if old.get("store") != new.get("store"):
        was, now = (f"the store {rule['store']}" if "store" in rule else "the default store" for rule in (old, new))
        sentences.append(f"New copies go to {now} in place of {was}.")
    return sentences
