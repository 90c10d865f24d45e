"""The Raft engine is the registry's, and so are the words of its messages. A group has the same commands."""

import logging
import re

from raftreg import errors as engine_errors
from zonegw import errors

_WORDS = (
    (r"`raftreg recover --from-survivor DIR`", "`zonegw recover`"),
    (r", `raftreg peer replace .*", ""),
    (r"Stop all peers, and run `raftreg peer rewrite`", "Add a third peer first"),
    (r"`raftreg ", "`zonegw "),
    (r"\b(the|a) (registry|cluster)\b", r"\1 group"),
    (r"\bthis cluster\b", "this group"),
    (r"\bregistry store\b", "store of a group"),
)
_ENGINE = ("raftreg.links", "raftreg.peer", "raftreg.raft", "raftreg.storage")
_KINDS: dict[int, type[errors.GatewayError]] = {
    kind.http_status: kind for kind in (errors.BadRequest, errors.NotFound, errors.Conflict, errors.OutcomeUnknown)
}


def worded(text: str) -> str:
    """A message of the engine, for the operator of a group."""
    for pattern, replacement in _WORDS:
        text = re.sub(pattern, replacement, text)
    return text


def translated(error: engine_errors.RegistryError) -> errors.GatewayError:
    """An error of the engine as one of the gateway."""
    if isinstance(error, engine_errors.NotLeader):
        return errors.NotLeader(worded(error.message))
    return _KINDS.get(error.http_status, errors.Unavailable)(worded(error.message))


def reword_log() -> None:
    """Do the same with the engine's lines in the log of this process."""

    def reword(record: logging.LogRecord) -> bool:
        if record.name.startswith(_ENGINE):
            record.msg, record.args = worded(record.getMessage()), ()
        return True

    for handler in logging.getLogger().handlers:
        handler.addFilter(reword)
