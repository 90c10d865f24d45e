"""Validators of the composite fields of commands. Their messages are part of the stored format."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, get_args

from raftreg.model import findings, owner_pages, public_images, restrictions
from raftreg.model.recovery_points import DISK_FORM, ORDER_FORM
from raftreg.state.limits import (
    ACTOR_CHARS_MAX,
    ACTOR_ROLES_MAX,
    CAPABILITIES_BYTES_MAX,
    CONFIRMATIONS_MAX,
    FOLLOWS_MAX,
    IDEMPOTENCY_KEY_BYTES_MAX,
    OWNERS_MAX,
    PLACE_IDS_MAX,
    SERVERS_MAX,
    STORES_MAX,
)
from raftreg.state.validators.image_rules import (
    NAME_CHARS_MAX,
    TIME_US_MAX,
)
from raftreg.state.validators.rule_format import KEEP_S_MAX
from raftreg.state.validators.values import (
    NUMBER_MAX,
    Check,
    Invalid,
    boolean,
    check_list,
    check_map,
    check_unicode,
    identifier,
    integer,
    map_of,
    one_of,
    or_null,
    short_repr,
    text,
    uuid,
)

_short_string = text(NAME_CHARS_MAX)
check_number = integer(1)
_reference = map_of({"number": check_number, "uuid": uuid, "sequence": check_number})


def _list_of(check: Check, noun: str, items_max: int) -> Check:
    def checked(value: Any, name: str) -> None:
        check_list(value, name, items_max)
        for item in value:
            check(item, f"{noun} in {name}")

    return checked


def _map_with_all(fields: Mapping[str, Check]) -> Check:
    return map_of(fields, tuple(fields))


def _matching(form: re.Pattern[str]) -> Check:
    def check(value: Any, what: str) -> None:
        if type(value) is not str or not form.fullmatch(value):
            raise Invalid(f"{what} must match {form.pattern}, not {short_repr(value)}")

    return check


check_numbers = _list_of(check_number, "a number", CONFIRMATIONS_MAX)
check_checksums = _list_of(integer(0, 2**32 - 1), "a checksum", CONFIRMATIONS_MAX)
check_servers = _list_of(
    _map_with_all({"server": text(NAME_CHARS_MAX, nul=True), "project": or_null(_short_string)}),
    "a server",
    SERVERS_MAX,
)
# These strings may come from an image's properties, so they may contain NUL.
_property_value = text(NAME_CHARS_MAX, nul=True)
check_backup_of = map_of(
    {
        "server": _property_value,
        "project": or_null(_property_value),
        "admin": _property_value,
        "order": _matching(ORDER_FORM),
        "point": _property_value,
        "disk": _matching(DISK_FORM),
        "deleted": text(2 * NAME_CHARS_MAX, nul=True),
    },
    ("server", "project"),
)
_finding = _map_with_all(
    {
        "server": _short_string,
        "project": _short_string,
        "name": _property_value,
        "result": one_of(get_args(findings.Result)),
        "reason": _property_value,
        "lacks": _list_of(one_of(get_args(findings.Lack)), "a word", len(get_args(findings.Lack))),
        "time": integer(0, TIME_US_MAX),
    }
)
check_findings = _list_of(_finding, "a finding", findings.FINDINGS_MAX)
check_replica = _map_with_all({"origin": or_null(identifier), "keep_s": integer(0, KEEP_S_MAX)})
_copy = map_of(
    {"uuid": uuid, "number": check_number, "created_at": integer(0, TIME_US_MAX), "backup_of": check_backup_of},
    ("uuid",),
)
check_copies = _list_of(_copy, "a copy", CONFIRMATIONS_MAX)
check_doubts = _map_with_all(
    {
        "problem": or_null(_short_string),
        "owners": _list_of(_short_string, "a project", OWNERS_MAX),
        "kept": _list_of(check_number, "a number", SERVERS_MAX),
    }
)
check_owner_range = _map_with_all(dict.fromkeys(("first", "end"), integer(0, owner_pages.END)))
_base_images = _list_of(check_number, "a number", public_images.IMAGES_MAX)
check_holdings = map_of(
    {
        "prefetches": boolean,
        "held": _base_images,
        "replaced": _base_images,
        "lacking": map_of(dict.fromkeys(get_args(public_images.Why), _base_images), noun="reason"),
        "verdicts": map_of(dict.fromkeys(get_args(public_images.Verdict), _base_images), noun="verdict"),
    },
    ("prefetches", "held", "replaced", "lacking"),
)


def check_verified(value: Any, name: str) -> None:
    check_map(value, name)
    _list_of(_short_string, "a store", STORES_MAX)(list(value), name)
    _list_of(check_number, "a time", STORES_MAX)(list(value.values()), name)


def check_places(value: Any, name: str) -> None:
    """Check a map from the names of data stores to their IDs, or to null. Raises Invalid."""
    check_map(value, name)
    _list_of(_short_string, "a store", STORES_MAX)(list(value), name)
    for ids in value.values():
        or_null(_list_of(text(64), "an ID", PLACE_IDS_MAX))(ids, name)


def check_reference(value: Any, name: str) -> None:
    """Check a reference to an image. Raises Invalid."""
    _reference(value, name)
    if not value or ("sequence" in value and len(value) > 1):
        raise Invalid(f"{name} must name an image by number, by uuid, by both, or by the sequence of its create")


def _roles(value: Any, name: str) -> None:
    check_list(value, name, ACTOR_ROLES_MAX)
    for role in value:
        _short_string(role, "a role")


_actor_text = text(ACTOR_CHARS_MAX)
_ACTOR: Mapping[str, Check] = {
    "certificate": _actor_text,
    "user": _actor_text,
    "project": _actor_text,
    "request_id": _actor_text,
    "zone": identifier,
    "gateway": identifier,
    "peer": identifier,
    "roles": _roles,
    "admin": boolean,
}
check_actor = or_null(map_of(_ACTOR, nulls=True))


def check_key(value: Any, name: str) -> None:
    if type(value) is not str or not 0 < len(value.encode("utf-8", "replace")) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise Invalid(f"{name} must be a string of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    check_unicode(value, name)


def check_op(_value: Any, _name: str) -> None:
    """Accept any value of `op`, which `validate` has checked already."""


def check_capabilities(value: Any, name: str) -> None:
    """Check a zone's capabilities: a map of bounded size without nested values."""
    check_map(value, name)
    size = 0
    for key, item in value.items():
        _short_string(key, f"a key of {name}")
        if type(item) not in (str, int, bool, type(None)):
            raise Invalid(f"{name}: {short_repr(key)} must be a string, a whole number, true, false or null")
        if type(item) is int:
            integer(-NUMBER_MAX)(item, key)
        if type(item) is str:
            _short_string(item, key)
        size += len(key.encode()) + (len(item.encode()) if type(item) is str else 8)
    if size > CAPABILITIES_BYTES_MAX:
        raise Invalid(f"{name} has {size} bytes; at most {CAPABILITIES_BYTES_MAX} are allowed")


check_sequences = _list_of(integer(1), "a sequence number", FOLLOWS_MAX)


def check_projects(value: Any, name: str) -> None:
    """Validate the list of project IDs to which a zone is restricted."""
    check_list(value, name, restrictions.PROJECTS_MAX)
    for project in value:
        text(NAME_CHARS_MAX, empty=False)(project, f"each of {name}")
