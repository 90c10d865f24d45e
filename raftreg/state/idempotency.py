"""Deduplication by idempotency key: a repeated command is not applied again, but gets its first result."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, cast

from raftreg.state import key_shares
from raftreg.state.context import Context, Refused, Unchanged, run_command
from raftreg.state.encoding.tables import KEYS, KEYS_BY_AGE, View, hash16, pack, prefix_end, u64, unpack
from raftreg.state.limits import (
    IDEMPOTENCY_EXPIRE_MAX,
    IDEMPOTENCY_PRUNE_MAX,
    IDEMPOTENCY_RETENTION_US,
)
from raftreg.state.schema import Actor, Command, ExpireKeys, IdempotencyRow, KeysExpired, Ok, Result
from raftreg.state.stored_results import with_current_images, without_images

SCOPE = ("certificate", "user", "project", "gateway")
"""The actor's fields that identify a caller for idempotency. Callers that differ in one of them can use the same key
independently.
"""

# Fields that may differ between attempts.
_PER_ATTEMPT = frozenset(("actor", "key"))
# The API chooses new UUIDs for a batch in each attempt; the first result has the valid ones.
_PER_ATTEMPT_OF_A_BATCH = frozenset(("actor", "uuid"))
_NESTED = frozenset((dict, list))


def run_once(ctx: Context, command: Command, action: Callable[[Context, Any], Ok]) -> Result:
    """Run a command once for its idempotency key, and return the first result, even a refusal, until the key expires.

    The same key from the same caller (`SCOPE`) with other arguments is refused.
    """
    names = _row_names(ctx, command)
    arguments = hash16(pack(_arguments(command)))
    name = names[0]
    for known in names:
        if (value := ctx.get(KEYS + known)) is not None:
            row = IdempotencyRow(*unpack(value))
            if not _is_expired(ctx, row.time):
                return _replay(ctx, row, arguments, command)
            _forget(ctx, known, row)
    if not ctx.is_pruned:
        _prune(ctx, IDEMPOTENCY_PRUNE_MAX)
    try:
        account = key_shares.choose_account(ctx, command)
    except Refused as refused:
        return refused.result()
    result = run_command(action, ctx, command)
    _remember(ctx, name, arguments, without_images(result), account)
    return result


def expire_keys(ctx: Context, _command: ExpireKeys) -> KeysExpired:
    """Delete a bounded number of expired idempotency keys, the oldest first."""
    return {"keys": _prune(ctx, IDEMPOTENCY_EXPIRE_MAX), "revision": ctx.head.revision}


def has_expired_keys(view: View) -> bool:
    """Return whether the state holds an idempotency key that had expired at the time of its last entry."""
    return bool(_expired_names(Context(view), 1))


def _replay(ctx: Context, row: IdempotencyRow, arguments: bytes, command: Command) -> Result:
    """Return the stored result for a repeated command, or a refusal if its arguments differ from the first
    attempt's.
    """
    if row.arguments != arguments:
        return Refused(
            "idempotency_mismatch",
            f"the idempotency key {command['key']} came first with other arguments; use a new key",
        ).result()
    result = with_current_images(ctx, row.result)
    if "error" in result:
        result["error"]["replayed"] = True
    else:
        result["ok"]["replayed"] = True
    return cast(Result, Unchanged(result))


def _row_names(ctx: Context, command: Command) -> list[bytes]:
    """Return the row keys, without the table's prefix, under which the command's result may be stored.

    The first key is used for a new row. The second one finds the row of an earlier attempt that named no
    certificate.
    """
    actor: Actor = command.get("actor") or {}
    # The scope, then the key. Increasing keys are adjacent in LMDB, which saves page writes.
    scope, without_certificate = _scopes(*map(actor.get, SCOPE))
    key = command["key"].encode()
    if actor and "certificate" not in actor:
        return [without_certificate + key]
    return [scope + key, without_certificate + key]


@lru_cache(maxsize=1024)
def _scopes(*values: str | None) -> tuple[bytes, bytes]:
    """Hash a caller's identity (the values of SCOPE) into the key prefix of its idempotency rows.

    Return the prefixes with and without the certificate.
    """
    return hash16(pack(values)), hash16(pack(values[1:]))


def _arguments(command: Command) -> list[Any]:
    """Return the command's arguments in a canonical order, without the fields that may differ between attempts."""
    arguments: dict[str, Any] = {**command}
    for name in _PER_ATTEMPT:
        arguments.pop(name, None)
    if "operations" in arguments:
        arguments["operations"] = [
            {name: value for name, value in operation.items() if name not in _PER_ATTEMPT_OF_A_BATCH}
            for operation in arguments["operations"]
        ]
    return _ordered(arguments)


def _ordered(value: dict[str, Any] | list[Any]) -> list[Any]:
    """Return the value with every map, at any depth, replaced by a list of its sorted pairs."""
    if isinstance(value, list):
        return [_ordered(item) if type(item) in _NESTED else item for item in value]
    return [(pair[0], _ordered(pair[1])) if type(pair[1]) in _NESTED else pair for pair in sorted(value.items())]


def _is_expired(ctx: Context, age_us: int) -> bool:
    return age_us + IDEMPOTENCY_RETENTION_US <= ctx.age_us


def _expired_names(ctx: Context, rows_max: int) -> list[bytes]:
    """Return the names of the oldest expired idempotency rows."""
    expired: list[bytes] = []
    for key, _ in ctx.view.scan(KEYS_BY_AGE, prefix_end(KEYS_BY_AGE)):
        if len(expired) == rows_max or not _is_expired(ctx, int.from_bytes(key[1:9], "big")):
            break
        expired.append(key[9:])
    return expired


def _prune(ctx: Context, rows_max: int) -> int:
    """Delete the oldest expired idempotency rows, and return their number. It runs per command, so that batching does
    not affect the state.
    """
    expired = _expired_names(ctx, rows_max)
    ctx.is_pruned = len(expired) < rows_max  # all commands of an entry have the same time
    for name in expired:
        _forget(ctx, name, IdempotencyRow(*ctx.row(KEYS + name)))
    return len(expired)


def _remember(ctx: Context, name: bytes, arguments: bytes, result: Result, account: str) -> None:
    age_us = ctx.age_us
    row = (age_us, arguments, result, account)  # an IdempotencyRow
    ctx.insert(KEYS + name, pack(row))
    ctx.put_derived(KEYS_BY_AGE + u64(age_us) + name)
    ctx.head.keys += 1
    ctx.charge_keys(account, 1)


def _forget(ctx: Context, name: bytes, row: IdempotencyRow) -> None:
    ctx.delete(KEYS + name)
    ctx.delete_derived(KEYS_BY_AGE + u64(row.time) + name)
    ctx.head.keys -= 1
    if row.account is not None:
        ctx.charge_keys(row.account, -1)
