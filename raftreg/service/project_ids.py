"""Decides which project a typed ID means, if it is a UUID with capitals or dashes.

Keystone writes its IDs as 32 lower-case hex digits, and the other spellings are usually mistakes. But static tokens and
other identity services can really have such IDs. So the decision depends on the harm that a wrong guess would do. An ID
that is no UUID is never changed.
"""

from collections.abc import Callable, Collection, Sequence

from raftreg.service.human_values import keystone_form
from raftreg.service.mistakes import warn


def respelled(typed: str) -> str | None:
    """Return Keystone's form of a UUID that was typed in another form. Return None for any other ID."""
    meant = keystone_form(typed)
    return None if meant == typed else meant


def selected_id(typed: str, known: Collection[str | None]) -> str:
    """Return the project that a filter selects: `typed` if that is among the `known` IDs, or else Keystone's form."""
    return typed if typed in known else respelled(typed) or typed


def assigned_id(option: str, typed: str, known: Collection[str]) -> str:
    """Return the project that gets a new image or token, and `warn` if `typed` may be misspelt.

    This is `selected_id`, except that dashes are dropped only if Keystone's form is `known`. A project whose ID really
    has dashes is unknown until it gets its first image or token.
    """
    meant = selected_id(typed, known)
    if meant == typed:
        return typed
    if "-" in typed and meant not in known:
        warn(f"{option}: {typed!r} is taken literally; a project of Keystone would have the ID {meant}")
        return typed
    warn(f"{option}: {typed!r} is read as {meant}; --exact takes it literally")
    return meant


def admitted_ids(key: str, typed: Sequence[str], fits: Callable[[list[str]], bool]) -> list[str]:
    """Return a list of admitted projects with Keystone's form of each UUID added, and `warn` of each addition.

    The typed forms stay, since such a list is often written before its projects have images. If the longer list is
    refused by `fits`, nothing is added. `key` is the option or setting that has the list.
    """
    added = {meant: text for text in typed if (meant := respelled(text)) and meant not in typed}
    if added and not fits([*typed, *added]):
        warn(
            f"{key} is too long for two spellings of each project, so its IDs are taken literally; write the IDs of "
            "Keystone's projects in lower case and without dashes"
        )
        return list(typed)
    for meant, text in added.items():
        warn(f"{key}: {text!r} also admits {meant}; write only that, unless the project's ID is really spelled so")
    return [*typed, *added]
