"""Detects mistakes in policy rules, and prevents them from granting access.

A term is one `kind:match` check within a rule. oslo.policy treats a term that can't match as false, so `not` before it
admits every client. Here such a term fails closed: it is false, but true under `not`. The same applies to a term about
a credential whose value is unknown for the client.

A policy file is Glance's, so it can't use the credentials and fields that only a gateway has. Rules in [policy] can.
"""

import ast
import logging
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache, lru_cache
from typing import Any

from oslo_policy import policy as oslo

from raftreg.service.handwritten_files import odd_character, plain
from raftreg.service.mistakes import ConfigError, advice, nearest, warn
from zonegw.access.policy_defaults import DEFAULTS, ONLY_IN_GLANCE, defaults
from zonegw.access.policy_files import UNREADABLE, WORD, WrittenRule
from zonegw.access.policy_values import ATTRIBUTES, CREDENTIALS, OWN_CREDENTIALS, OWN_FIELDS, fields_of

Check = Any
"""A parsed policy rule or term. oslo.policy doesn't export the base class of its checks."""

# oslo.policy logs a traceback for each rule that it can't parse. This module reports those rules itself.
logging.getLogger("oslo_policy._parser").setLevel(logging.CRITICAL)
_FIELD = re.compile(r"%\(([^)]*)\)")
_BARE_WORD = re.compile(r"(?i)(?<!\S)(\(*+)(?!(?:and|or|not|@|!)?\)*(?!\S))([^\s:]+)(?!\S)")
# oslo.policy adds `system` for tokens of the whole system, which a gateway refuses.
_KINDS = CREDENTIALS | {"role", "rule", "system"}
_BOOLEANS = ("is_admin", "is_admin_project", "%(protected)s", "%(os_hidden)s")
# A name with at least this similarity to a known name is taken for a typo.
_TYPO_SIMILARITY = 0.9
_EXAMPLE = '"role:member and project_id:%(project_id)s"'


class Rules:
    """The parsed rules of a policy: the defaults, overridden by the operator's rules.

    The constructor raises ConfigError for fatal mistakes, and warns of the others.
    """

    def __init__(self, written: Mapping[str, WrittenRule], *, enforce_new_defaults: bool = True) -> None:
        self._checks = {name: _parsed(rule) for name, rule in defaults(enforce_new=enforce_new_defaults).items()}
        self._errors: list[str] = []
        # Broken terms can never match. Suspect terms are valid, but probably don't match what their author intended.
        self._broken: set[tuple[str, str]] = set()  # each with the name of its rule
        self._suspect: set[str] = set()
        self._checks |= {name: self._read(rule) for name, rule in written.items()}
        for rule in written.values():
            self._check_terms(rule)
        self._check_names(written)
        if self._errors:
            raise ConfigError(*self._errors)
        self.has_own_admins = str(self._checks["context_is_admin"]) != DEFAULTS["context_is_admin"]
        self.written = frozenset(written)
        self.check = cache(self._build_check)
        self.fields = cache(self._fields)

    def _build_check(self, action: str, unknown: frozenset[str]) -> Check:
        """Build the check that oslo.policy evaluates for `action`, with references to other rules expanded.

        Faulty terms, and terms about the credentials named in `unknown`, are replaced so that they grant nothing.
        """

        def closed(check: Check, negated: bool, within: tuple[str, ...]) -> Check:
            if isinstance(check, oslo.NotCheck):
                return oslo.NotCheck(closed(check.rule, not negated, within))
            if isinstance(check, oslo.AndCheck | oslo.OrCheck):
                return type(check)([closed(operand, negated, within) for operand in check.rules])
            if not isinstance(check, oslo.Check):
                return check
            if check.kind == "rule" and check.match in self._checks and check.match not in within:
                return closed(self._checks[check.match], negated, (*within, check.match))
            is_wrong = (within[-1], str(check)) in self._broken or (negated and str(check) in self._suspect)
            if is_wrong or check.kind in ("rule", WORD, *unknown):
                return _parsed("@" if negated else "!")
            if check.kind == "service_roles" and "%" not in check.match:  # roles are kept in lower case
                return type(check)(check.kind, check.match.lower())
            return check

        return closed(self._checks[action], False, (action,))

    def _fields(self, action: str) -> frozenset[str]:
        """Return the names of the target's fields, such as `owner`, on which the rule for `action` depends."""
        terms = _terms(self.check(action, frozenset()))
        return frozenset(name for term in terms for name in _FIELD.findall(term.match))

    def terms(self, action: str) -> Iterator[Check]:
        """Yield the terms of the rule for `action` as they are written, and those of the rules that it refers to."""
        for name in (action, *sorted(self._referenced_rules(action, under_not=True))):
            yield from _terms(self._checks.get(name))

    def named_roles(self) -> set[str]:
        """Return the roles that any rule checks for by name, in lower case."""
        terms = (term for check in self._checks.values() for term in _terms(check))
        return {term.match.lower() for term in terms if term.kind in ("role", "roles") and "%" not in term.match}

    # Mistakes.

    def _report(self, written: WrittenRule, problem: str, *, is_error: bool) -> None:
        if is_error and not written.is_extra:
            self._errors.append(written.format_problem(problem))
        else:
            warn(written.format_problem(f"{problem} (as written, it grants nothing)"))

    def _read(self, written: WrittenRule) -> Check:
        rule = written.rule
        if written.file and _is_list_of_terms(rule):
            return oslo.RuleDefault(written.name, rule).check
        if not isinstance(rule, str):
            problem = f'it must be a rule, for example {_EXAMPLE}, "@" for all clients or "!" for none'
        elif str(_parsed(rule)) == "!" and rule.strip("() \n") != "!":
            character = odd_character(rule)
            odd = f", and has {character}" if character else ""
            problem = f"{rule!r} is not a valid oslo.policy rule{odd}; {_suggest_rule(rule)}"
        else:
            return _parsed(_BARE_WORD.sub(rf"\1{WORD}:\2", rule))
        self._report(written, problem, is_error=True)
        return _parsed(UNREADABLE)

    def _check_terms(self, written: WrittenRule) -> None:
        only = fields_of(written.name) if written.name in DEFAULTS else None
        for term in _terms(self._checks[written.name]):
            if term.kind == "rule":
                self._check_reference(written, term)
            elif term.kind == WORD:
                meant = f"{'rule' if term.match in self._checks else 'role'}:{plain(term.match)}"
                if term.match:
                    mistake = f"{term.match!r} is not a term; did you mean {meant}?"
                    if written.file is None:
                        self._report(written, f"{mistake} A rule looks like {_EXAMPLE}", is_error=True)
                    else:  # Glance starts with such a file too
                        self._report(written, mistake, is_error=False)
            elif problem := _why_broken(term) or (written.file and _why_not_glances(term)):
                self._broken.add((written.name, str(term)))
                self._report(written, f"{term} {problem}", is_error=term.kind in ("http", "https"))
            elif meant := _suggest_term(term):
                self._suspect.add(str(term))
                warn(
                    written.format_problem(
                        f"{term} is unlikely to match, and grants nothing under `not`; did you mean {meant}?"
                    )
                )
            elif only is not None and not only.issuperset(_FIELD.findall(term.match)):
                known = ", ".join(sorted(only - {"tenant"})) or "none"
                warn(
                    written.format_problem(
                        f"{term} is always false, as in Glance; the fields of this action are: {known}"
                    )
                )

    def _check_reference(self, written: WrittenRule, term: Check) -> None:
        """Report a `rule:NAME` term that is undefined or circular.

        For an undefined rule, oslo.policy would use the rule `default`, which allows every client. Under `not`, these
        mistakes are only warnings, and the term grants nothing.
        """
        name = written.name
        if term.match not in self._checks:
            is_error = any(other is term for other in _terms(self._checks[name], under_not=False))
            near = nearest(term.match, self._checks)
            hint = f", or write rule:{near}" if near else ""
            self._report(written, f"{term} is not defined: define it{hint}", is_error=is_error)
        elif name in self._referenced_rules(term.match, under_not=True):
            is_error = name in self._referenced_rules(name, under_not=False)
            self._report(written, f"{term} leads back to this rule: remove it", is_error=is_error)

    def _referenced_rules(self, name: str, *, under_not: bool) -> set[str]:
        """Return the names of the rules that the rule `name` refers to, directly or indirectly. Negated references
        count only with `under_not`.
        """
        referenced: set[str] = set()
        waiting = [name]
        while waiting:
            terms = _terms(self._checks.get(waiting.pop()), under_not=under_not)
            new = {term.match for term in terms if term.kind == "rule"} - referenced
            referenced |= new
            waiting += new
        return referenced

    def _check_names(self, written: Mapping[str, WrittenRule]) -> None:
        """Warn of rules that name no action and that no other rule refers to.

        If such a name looks like a misspelt action that still has its default rule, the action requires both rules. So
        a misspelt restriction still applies, and a misspelt permission grants nothing.
        """
        used = {term.match for check in self._checks.values() for term in _terms(check) if term.kind == "rule"}
        for name in sorted(written.keys() - {*used, *DEFAULTS, *ONLY_IN_GLANCE}):
            word = re.sub(r"[- ]", "_", plain(name).strip("\"' ").rpartition(":")[2])
            forms = (word, f"{word}_image", word.removesuffix("_image"), "_".join(reversed(word.split("_"))))
            candidates = (nearest(form, [*DEFAULTS, *ONLY_IN_GLANCE], _TYPO_SIMILARITY) for form in forms)
            meant = next(filter(None, candidates), None)
            if meant and meant in DEFAULTS and meant not in written:
                self._checks[meant] = oslo.AndCheck([self._checks[meant], self._checks[name]])
                effect = f"; did you mean {meant}? That action now needs both its default rule and this one"
            else:
                near = meant or nearest(word, DEFAULTS)
                effect = ", so it is ignored; " + (f"did you mean {near}?" if near else "remove it")
            warn(written[name].format_problem(f"no action has this name and no rule refers to it{effect}"))


@lru_cache(maxsize=256)
def _parsed(rule: str) -> Check:
    return oslo.RuleDefault("", rule).check


def _is_list_of_terms(rule: Any) -> bool:
    """Return whether `rule` has oslo.policy's legacy list form: a list of alternatives, each a term or a list of terms
    that must all hold.
    """
    return isinstance(rule, list) and all(
        isinstance(term, str) and (":" in term or term in ("@", "!"))
        for alternative in rule
        for term in (alternative if isinstance(alternative, list) else [alternative])
    )


def _terms(check: Check, *, under_not: bool = True) -> Iterator[Check]:
    if isinstance(check, oslo.AndCheck | oslo.OrCheck):
        for operand in check.rules:
            yield from _terms(operand, under_not=under_not)
    elif isinstance(check, oslo.NotCheck) and under_not:
        yield from _terms(check.rule)
    elif isinstance(check, oslo.Check):
        yield check


def _suggest_rule(rule: str) -> str:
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
    """Return the value of a term's left side (`kind`) as a string if it is a literal, such as 'public' or True;
    otherwise None.
    """
    try:
        return str(ast.literal_eval(kind))
    except (ValueError, SyntaxError, TypeError):
        return None


def _why_broken(term: Check) -> str | None:
    """Return the reason why a policy term is unsupported, can never match or would crash oslo.policy; None if it is
    valid.
    """
    kind = term.kind
    match = term.match
    if kind in ("http", "https"):
        return "calls an HTTP server, which is not supported"
    if odd := odd_character(match if _constant(kind) else str(term)):
        return f"has {odd}; type it with plain characters: {plain(str(term))}"
    try:
        match % defaultdict(str)
    except (ValueError, TypeError):
        return "has a % that names no field; write it like %(owner)s"
    if kind in _KINDS or _constant(kind) is not None:
        return None
    if _FIELD.match(kind) or kind in ATTRIBUTES:
        if match in CREDENTIALS or _constant(match):
            left = match
        elif "%" in match:
            left = "project_id"
        else:
            left = repr(match)
        right = kind if "%" in kind else f"%({kind})s"
        return f"has a field on the left side; did you mean {left}:{right}?"
    if _FIELD.match(match) and not nearest(kind, _KINDS):
        return f"names no credential; did you mean '{kind}':{match}?"
    return f"names no credential; {advice(kind, _KINDS)}"


def _why_not_glances(term: Check) -> str | None:
    """Return why a term means something else in Glance than it would at a gateway, or None if it doesn't."""
    if term.kind in OWN_CREDENTIALS:
        return f"matches no client in Glance, which has no such credential; write {OWN_CREDENTIALS[term.kind]}"
    if own := OWN_FIELDS.intersection(_FIELD.findall(term.match)):
        return f"names {min(own)}, which in Glance is no attribute; to use the gateway's, move the rule into [policy]"
    return None


def _suggest_term(term: Check) -> str:
    """Suggest a correction for a policy term that is valid but probably mistyped. Return "" if the term looks right."""
    kind = term.kind
    match = term.match
    constant = _constant(kind)
    if kind in _BOOLEANS and match not in ("True", "False") and "%" not in match:
        match = str(match.strip("\"'").lower() in ("true", "1", "yes"))
    elif match in _BOOLEANS and constant in ("true", "false"):
        kind = constant.title()
    elif field := re.fullmatch(r"[%$]?[({](\w+)[)}]s?", match):
        match = f"%({nearest(field[1], ATTRIBUTES, _TYPO_SIMILARITY) or field[1]})s"
    elif "%" not in match:
        values = [value.strip("\"'").removeprefix(f"{kind}:") for value in re.split("[,;|&]+", match) if value]
        return "" if values == [match] else " or ".join(f"{kind}:{value}" for value in values or ["NAME"])
    return "" if (kind, match) == (term.kind, term.match) else f"{kind}:{match}"
