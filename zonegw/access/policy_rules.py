"""Finds the mistakes in the rules of a policy, and keeps them from granting anything.

oslo.policy takes a term that it can't match as false, so `not` before it lets every client in. Here such a term has
the value that refuses: false, and true under `not`. So has a term about a credential that is unknown for a client.
"""

import ast
import logging
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache, lru_cache
from typing import Any

from oslo_policy import policy as oslo

from raftreg.service.mistakes import ConfigError, advice, nearest, warn
from raftreg.service.typed_files import odd_character, plain
from zonegw.access.policy_defaults import DEFAULTS, ONLY_IN_GLANCE, defaults
from zonegw.access.policy_files import UNREADABLE, WORD, Written
from zonegw.access.policy_values import ATTRIBUTES, CREDENTIALS, fields_of

Check = Any
"""A parsed rule. oslo.policy doesn't export their base class."""

# It logs a traceback for each rule that it can't read, which is reported here.
logging.getLogger("oslo_policy._parser").setLevel(logging.CRITICAL)
_FIELD = re.compile(r"%\(([^)]*)\)")
_BARE_WORD = re.compile(r"(?i)(?<!\S)(\(*+)(?!(?:and|or|not|@|!)?\)*(?!\S))([^\s:]+)(?!\S)")
# oslo.policy adds `system` for tokens of the whole system, which a gateway refuses.
_KINDS = CREDENTIALS | {"role", "rule", "system"}
_TRUTHS = ("is_admin", "is_admin_project", "%(protected)s", "%(os_hidden)s")
# A name that is so much like a known one is a slip of the hand.
_SLIP = 0.9
_EXAMPLE = '"role:member and project_id:%(project_id)s"'


class Rules:
    """The default rules with the written ones. Raises ConfigError, and warns of mistakes that allow a start."""

    def __init__(self, written: Mapping[str, Written], *, enforce_new_defaults: bool = True) -> None:
        self._checks = {name: _parsed(rule) for name, rule in defaults(enforce_new=enforce_new_defaults).items()}
        self._errors: list[str] = []
        # Terms that match nothing, and terms that hardly match what their writer wants.
        self._broken: set[str] = set()
        self._suspect: set[str] = set()
        self._checks |= {name: self._read(one) for name, one in written.items()}
        for one in written.values():
            self._check_terms(one)
        self._check_names(written)
        if self._errors:
            raise ConfigError(*self._errors)
        self.has_own_admins = str(self._checks["context_is_admin"]) != DEFAULTS["context_is_admin"]
        self.check = cache(self._check)
        self.fields = cache(self._fields)

    def _check(self, action: str, unknown: frozenset[str]) -> Check:
        """The rule of an action, with those that it refers to, for a client whose credentials `unknown` are unknown."""

        def closed(check: Check, negated: bool, within: frozenset[str]) -> Check:
            if isinstance(check, oslo.NotCheck):
                return oslo.NotCheck(closed(check.rule, not negated, within))
            if isinstance(check, oslo.AndCheck | oslo.OrCheck):
                return type(check)([closed(one, negated, within) for one in check.rules])
            if not isinstance(check, oslo.Check):
                return check
            if check.kind == "rule" and check.match in self._checks and check.match not in within:
                return closed(self._checks[check.match], negated, within | {check.match})
            is_wrong = str(check) in self._broken or (negated and str(check) in self._suspect)
            if is_wrong or check.kind in ("rule", WORD, *unknown):
                return _parsed("@" if negated else "!")
            if check.kind == "service_roles" and "%" not in check.match:  # roles are kept in lower case
                return type(check)(check.kind, check.match.lower())
            return check

        return closed(self._checks[action], False, frozenset({action}))

    def _fields(self, action: str) -> frozenset[str]:
        """The fields of the target that the decision depends on."""
        terms = _terms(self.check(action, frozenset()))
        return frozenset(name for term in terms for name in _FIELD.findall(term.match))

    # Mistakes.

    def _report(self, written: Written, problem: str, *, is_error: bool) -> None:
        if is_error and not written.is_extra:
            self._errors.append(written.about(problem))
        else:
            warn(written.about(f"{problem} (as written, it grants nothing)"))

    def _read(self, written: Written) -> Check:
        rule = written.rule
        if written.file and _is_list_of_terms(rule):
            return oslo.RuleDefault(written.name, rule).check
        if not isinstance(rule, str):
            problem = f'it must be a rule, for example {_EXAMPLE}, "@" for all clients or "!" for none'
        elif str(_parsed(rule)) == "!" and rule.strip("() \n") != "!":
            odd = f", and has {name}" if (name := odd_character(rule)) else ""
            problem = f"{rule!r} is no rule of oslo.policy{odd}; {_better_rule(rule)}"
        else:
            return _parsed(_BARE_WORD.sub(rf"\1{WORD}:\2", rule))
        self._report(written, problem, is_error=True)
        return _parsed(UNREADABLE)

    def _check_terms(self, written: Written) -> None:
        only = fields_of(written.name) if written.name in DEFAULTS else None
        for term in _terms(self._checks[written.name]):
            if term.kind == "rule":
                self._check_reference(written, term)
            elif term.kind == WORD:
                meant = f"{'rule' if term.match in self._checks else 'role'}:{plain(term.match)}"
                if term.match:
                    self._report(written, f"{term.match!r} is not a term; did you mean {meant}?", is_error=False)
            elif problem := _why_broken(term):
                self._broken.add(str(term))
                self._report(written, f"{term} {problem}", is_error=term.kind in ("http", "https"))
            elif meant := _meant(term):
                self._suspect.add(str(term))
                warn(written.about(f"{term} will hardly match, and grants nothing under `not`; did you mean {meant}?"))
            elif only is not None and not only.issuperset(_FIELD.findall(term.match)):
                known = ", ".join(sorted(only - {"tenant"})) or "none"
                warn(written.about(f"{term} is always false, as in Glance; the fields of this action are: {known}"))

    def _check_reference(self, written: Written, term: Check) -> None:
        """oslo.policy takes the rule `default` for one that is not defined, and that allows every client. Earlier
        releases started with these mistakes if they stood under `not`."""
        name = written.name
        if term.match not in self._checks:
            is_error = any(one is term for one in _terms(self._checks[name], under_not=False))
            hint = f", or write rule:{near}" if (near := nearest(term.match, self._checks)) else ""
            self._report(written, f"{term} is not defined: define it{hint}", is_error=is_error)
        elif name in self._reached(term.match, under_not=True):
            is_error = name in self._reached(name, under_not=False)
            self._report(written, f"{term} leads back to this rule: remove it", is_error=is_error)

    def _reached(self, name: str, *, under_not: bool) -> set[str]:
        """The rules that a rule refers to, also through others."""
        found: set[str] = set()
        waiting = [name]
        while waiting:
            terms = _terms(self._checks.get(waiting.pop()), under_not=under_not)
            new = {term.match for term in terms if term.kind == "rule"} - found
            found |= new
            waiting += new
        return found

    def _check_names(self, written: Mapping[str, Written]) -> None:
        """A rule with a misspelt name restricts the action that it is meant for, and never widens it."""
        used = {term.match for check in self._checks.values() for term in _terms(check) if term.kind == "rule"}
        for name in sorted(written.keys() - {*used, *DEFAULTS, *ONLY_IN_GLANCE}):
            word = re.sub(r"[- ]", "_", plain(name).strip("\"' ").rpartition(":")[2])
            forms = (word, f"{word}_image", word.removesuffix("_image"), "_".join(reversed(word.split("_"))))
            meant = next(filter(None, (nearest(form, [*DEFAULTS, *ONLY_IN_GLANCE], _SLIP) for form in forms)), None)
            if meant and meant in DEFAULTS and meant not in written:
                self._checks[meant] = oslo.AndCheck([self._checks[meant], self._checks[name]])
                effect = f"; did you mean {meant}? That action now needs both its default rule and this one"
            else:
                near = meant or nearest(word, DEFAULTS)
                effect = ", so it is ignored; " + (f"did you mean {near}?" if near else "remove it")
            warn(written[name].about(f"no action has this name and no rule refers to it{effect}"))


@lru_cache(maxsize=256)
def _parsed(rule: str) -> Check:
    return oslo.RuleDefault("", rule).check


def _is_list_of_terms(rule: Any) -> bool:
    """The oldest form of a rule: a list of alternatives, each a term or a list of terms that must all hold."""
    return isinstance(rule, list) and all(
        isinstance(term, str) and (":" in term or term in ("@", "!"))
        for one in rule
        for term in (one if isinstance(one, list) else [one])
    )


def _terms(check: Check, *, under_not: bool = True) -> Iterator[Check]:
    if isinstance(check, oslo.AndCheck | oslo.OrCheck):
        for one in check.rules:
            yield from _terms(one, under_not=under_not)
    elif isinstance(check, oslo.NotCheck) and under_not:
        yield from _terms(check.rule)
    elif isinstance(check, oslo.Check):
        yield check


def _better_rule(rule: str) -> str:
    better = plain(rule).strip('" ')
    for wrong, right in (
        (r"\s*[:=]+\s*", ":"),
        (r"\s*(\|+|,)\s*", " or "),
        (r"\s*&+\s*", " and "),
        (r"(%\(\w+\))(?!s)", r"\1s"),
        (r"^(\w+)$", r"role:\1"),
        (r"\s+(and|or)$", ""),
        (r"\b(and|or|not)\(", r"\1 ("),
    ):
        better = re.sub(wrong, right, better)
    if better and (better == "!" or str(_parsed(better)) != "!"):
        return f'did you mean "{better}"?'
    return f"join terms with and, or, not and pairs of parentheses, like {_EXAMPLE}"


def _constant(kind: str) -> str | None:
    """The left side of a term, if that is a string, number or truth value."""
    try:
        return str(ast.literal_eval(kind))
    except (ValueError, SyntaxError, TypeError):
        return None


def _why_broken(term: Check) -> str | None:
    """Why a term can never match, or makes oslo.policy fail."""
    kind = term.kind
    match = term.match
    if kind in ("http", "https"):
        return "asks an HTTP server, which is not supported"
    if odd := odd_character(match if _constant(kind) else str(term)):
        return f"has {odd}; type it with plain characters: {plain(str(term))}"
    try:
        match % defaultdict(str)
    except (ValueError, TypeError):
        return "has a % that names no field; write it like %(owner)s"
    if kind in _KINDS or _constant(kind) is not None:
        return None
    if _FIELD.match(kind) or kind in ATTRIBUTES:
        left = match if match in CREDENTIALS or _constant(match) else "project_id" if "%" in match else repr(match)
        return f"has a field on the left side; did you mean {left}:{kind if '%' in kind else f'%({kind})s'}?"
    if _FIELD.match(match) and not nearest(kind, _KINDS):
        return f"names no credential; did you mean '{kind}':{match}?"
    return f"names no credential; {advice(kind, _KINDS)}"


def _meant(term: Check) -> str:
    """The term that the writer of a valid one probably wanted; "" if it is that one."""
    kind = term.kind
    match = term.match
    constant = _constant(kind)
    if kind in _TRUTHS and match not in ("True", "False") and "%" not in match:
        match = str(match.strip("\"'").lower() in ("true", "1", "yes"))
    elif match in _TRUTHS and constant in ("true", "false"):
        kind = constant.title()
    elif slip := re.fullmatch(r"[%$]?[({](\w+)[)}]s?", match):
        match = f"%({nearest(slip[1], ATTRIBUTES, _SLIP) or slip[1]})s"
    elif "%" not in match:
        values = [value.strip("\"'").removeprefix(f"{kind}:") for value in re.split("[,;|&]+", match) if value]
        return "" if values == [match] else " or ".join(f"{kind}:{value}" for value in values or ["NAME"])
    return "" if (kind, match) == (term.kind, term.match) else f"{kind}:{match}"
