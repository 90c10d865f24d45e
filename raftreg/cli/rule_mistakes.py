"""Finds the options of a replication rule that match no image, and suggests what the user may have meant."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any, cast

from raftreg.cli.connection import quoted
from raftreg.cli.rule_words import Option, selectors
from raftreg.cli.typed_options import normalize_option
from raftreg.model import recovery_points
from raftreg.service.human_values import counted, listed
from raftreg.service.mistakes import nearest
from raftreg.state.copies.replication import covers
from raftreg.state.schema import Image, Rule

PROJECT_NAME = "owner_project_name"
"""The image property in which Nova records the name of the server's project."""
# Limits on the values collected for suggestions. Values that the rule names are always kept, ignoring case.
_NAMES_MAX = 300
_VALUES_MAX = 300
_PROJECTS_MAX = 20_000
_CHARS_MAX = 255  # a rule has no longer value
_OWNERS_MAX = 20
_EXAMPLES_MAX = 5
_ATTRIBUTES = ("name", "visibility", "status", "disk_format", "container_format")
_NO_PROPERTIES = (*_ATTRIBUTES, "id", "uuid", "size", "protected", "os_hidden", "min_disk", "min_ram", "checksum")
_FLAGS = {
    "--project": ("owner", "project", "project_id", "tenant", "tenant_id"),
    "--tag": ("tag", "tags"),
    "--from": ("zone", "home_zone", "region", "availability_zone"),
}
_SWAPPED = "--from and --to the other way round"
_ATTRIBUTE_ADVICE = "Rules can't select by attributes: give the images a tag, and use --tag"


def _normalize(text: str) -> str:
    return text.strip("'\"“”‘’` ").lower()


class MistakeFinder:
    """Detects likely mistakes in a replication rule by comparing its options with the images, in bounded memory.

    Pass every active or deactivated image to `see`, then call `warnings`.
    """

    def __init__(self, rule: Rule) -> None:
        self._rule = rule
        self._unmatched = set(selectors(rule))
        self._words = {_normalize(word) for _, *texts in self._unmatched for text in texts for word in _words_in(text)}
        # The values seen in images, by flag and property name. Each maps to a project ID, which resolves project names.
        self._known: dict[tuple[str, str], dict[str, str | None]] = {}
        self._relaxed = dict(_relaxed(rule))
        self._remedies: list[str] = []
        self._covers_any = False
        self._of_any_project = _without(rule, "projects")
        self._of_other_owners: Counter[tuple[str, str]] = Counter()

    def see(self, image: Image, is_covered: bool) -> None:
        origin = recovery_points.origin(image)
        if self._unmatched:
            for fact in _matching_options(image, origin):
                self._unmatched.discard(cast(Option, fact))
                self._remember(*fact, image)
        self._covers_any |= is_covered
        if not self._covers_any:
            for remedy in [remedy for remedy, rule in self._relaxed.items() if covers(rule, image, origin)]:
                self._remedies.append(remedy)
                del self._relaxed[remedy]
        if not is_covered and "projects" in self._rule and recovery_points.names_server(image):
            for project in {image["properties"].get("owner_id", ""), *image["members"]}:
                pair = project, image["owner"] or ""
                has_room = pair in self._of_other_owners or len(self._of_other_owners) < _OWNERS_MAX
                if project in self._rule["projects"] and has_room and covers(self._of_any_project, image, origin):
                    self._of_other_owners[pair] += 1

    def _remember(self, flag: str, name: str, value: str, image: Image) -> None:
        values = self._known.get((flag, name))
        if values is None:
            is_needed = flag != "--property" or name == PROJECT_NAME or name.lower() in self._words
            if len(self._known) >= _NAMES_MAX and not is_needed:
                return
            values = self._known[flag, name] = {}
        most = _PROJECTS_MAX if flag == "--project" or name == PROJECT_NAME else _VALUES_MAX
        if value not in values and len(value) <= _CHARS_MAX and (len(values) < most or value.lower() in self._words):
            values[value] = project_of(image)

    @property
    def is_satisfied(self) -> bool:
        """Whether each option and the whole rule have matched an image, so that `warnings` needs no suggestions."""
        return self._covers_any and not self._unmatched

    def warnings(self) -> list[str]:
        messages = [
            f"{option} matches no active image{self._advice(option)}"
            for option in selectors(self._rule)
            if option in self._unmatched
        ]
        if not self._covers_any and not messages and self._remedies:
            messages.append(f"the rule covers no image, although each option matches some. {self._why_none()}")
        elif not self._covers_any and _SWAPPED in self._remedies:
            messages.append(f"the rule covers no image. {self._why_none()}")
        elif not self._covers_any and not messages:
            messages.append("the rule covers no image: no active image matches all of its options")
        for (project, owner), images in self._of_other_owners.items():
            messages.append(
                f"--project {quoted(project)} leaves out {counted(images, 'image')} that project {quoted(owner)} owns, "
                "as when an administrator backs up its servers. Add that project, or set a second rule with "
                f"{Option('--property', 'owner_id', project)}"
            )
        return messages

    def _why_none(self) -> str:
        if _SWAPPED in self._remedies:
            return (
                f"The images that match are from {listed(self._rule['to_zones'], 'or')}: "
                "--to names the zone that gets the copies, and --from the zone that has the images"
            )
        return f"It would cover some without {listed(self._remedies, 'or')}"

    def _advice(self, option: Option) -> str:
        """Return a hint, such as "Did you mean ...?", to append to the warning that an option matches no image."""
        flag, name, value = option
        word = _normalize(value)
        key = _normalize(name)
        known_values = self._values(flag, name)
        if flag != "--from" and (options := normalize_option(option)) != [option]:
            return f". Did you mean {' '.join(map(str, options))}?"
        if flag == "--project" and (project := self._project_named(word, 1)):
            return f": that is a project's name. Did you mean {project}?"
        if same := [known for known in known_values if known.lower() == word]:
            return f". Did you mean {Option(flag, name, same[0])}?"
        if flag == "--property" and not known_values:
            if key in _NO_PROPERTIES:
                return f": {key} is an attribute, not a property. {_ATTRIBUTE_ADVICE}"
            if other := next((other for other, names in _FLAGS.items() if key in names), None):
                project = self._project_named(word, 1) if other == "--project" else None
                return f": {key} is not a property. Did you mean {project or Option(other, '', value)}?"
        parts = re.split(r"\s*[,;|]\s*", word)
        if flag == "--property" and len(parts) > 1 and known_values.keys() & parts:
            return ": a rule takes one value of a property. Set a rule for each"
        if meant := self._nearest(option):
            is_pattern = re.search(r"[*?%]", value) is not None
            return f"{': rules have no wildcards' if is_pattern else ''}. Did you mean {meant}?"
        if attribute := next(
            (candidate for candidate in _ATTRIBUTES if word in map(str.lower, self._values("", candidate))), None
        ):
            return f": that is a value of the attribute {attribute}. {_ATTRIBUTE_ADVICE}"
        return (
            f". Images have {listed([*map(quoted, known_values)][:_EXAMPLES_MAX], 'or')}, for example"
            if known_values
            else ""
        )

    def _values(self, flag: str, name: str = "") -> dict[str, str | None]:
        return self._known.get((flag, name), {})

    def _project_named(self, word: str, likeness: float) -> str | None:
        projects = self._values("--property", PROJECT_NAME)
        name = nearest(word, projects, likeness)
        if name is None or (likeness == 1 and name.lower() != word):
            return None
        project = projects[name]
        if project is None:
            return None
        return f"{Option('--project', '', project)} ({quoted(name)})"

    def _nearest(self, option: Option) -> Option | str | None:
        """Return the option that the user most likely meant instead of `option`, or None.

        It prefers the same value under a similar property name, then under any flag or name, then a similar value.
        """
        flag = option.flag
        name = _normalize(option.name)
        word = _normalize(option.value)
        names = [known for kind, known in self._known if kind == "--property"]
        pair = re.fullmatch(r"(.+?)\s*[=:]\s*(.+)", word) if flag == "--tag" else None
        if pair and pair[1] in names:
            flag = "--property"
            name = pair[1]
            word = pair[2]
        elif flag == "--property" and name not in names:
            if word in names:
                name, word = word, name
            else:
                name = nearest(name, names) or name
        for kind, key in sorted(self._known, key=lambda place: (place != (flag, name), place[1] != "image_type")):
            if kind and (same := [value for value in self._known[kind, key] if value.lower() == word]):
                return Option(kind, key, same[0])
        if (value := nearest(word, self._values(flag, name))) is not None:
            return Option(flag, name, value)
        if flag == "--tag" and (value := nearest(word, self._values("--property", "image_type"))):
            return Option("--property", "image_type", value)
        return self._project_named(word, 0.6) if flag == "--project" else None


def project_of(image: Image) -> str | None:
    """Return the project of the server that an image was made from, or else the image's owner.

    The two differ for a backup that an administrator has made.
    """
    return image["properties"].get("owner_id") or image["owner"]


def _words_in(text: str) -> list[str]:
    return [text, *re.split("[=:,;|]", text)]


def _matching_options(image: Image, origin: str | None) -> Iterator[tuple[str, str, str]]:
    """Yield (flag, name, value) for each option of `rule set` that would match the image.

    Some attributes, such as `name`, are yielded too. Their flag is empty, since rules can't select by them.
    """
    fields: dict[str, Any] = cast("dict[str, Any]", image)
    for flag, value in (("--from", origin), ("--from", image["home_zone"]), ("--project", image["owner"])):
        if value is not None:
            yield flag, "", value
    yield from (("--tag", "", tag) for tag in image["tags"])
    yield from (("--property", name, value) for name, value in image["properties"].items())
    yield from (("", name, fields[name]) for name in _ATTRIBUTES if fields[name] is not None)


def _without(rule: Rule, *fields: str) -> Rule:
    return cast(Rule, {name: value for name, value in rule.items() if name not in fields})


def _relaxed(rule: Rule) -> Iterator[tuple[str, Rule]]:
    """Yield (label, variant of the rule) pairs, to find out why the rule covers no image.

    Each variant drops one condition, or uses --to as --from.
    """
    if "to_zones" in rule:
        yield _SWAPPED, _without(rule, "to_zones") | {"from_zones": rule["to_zones"]}
    for field, flag in (("from_zones", "--from"), ("projects", "--project")):
        if field in rule:
            yield flag, _without(rule, field)
    tags = rule.get("tags", [])
    for tag in tags:
        yield str(Option("--tag", "", tag)), rule | {"tags": [other for other in tags if other != tag]}
    properties = rule.get("properties", {})
    for name, value in properties.items():
        rest = {other: text for other, text in properties.items() if other != name}
        yield str(Option("--property", name, value)), rule | {"properties": rest}
