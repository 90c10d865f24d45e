"""Divides the registry's capacity for idempotency keys among the callers, so that none can use up the keys of others.

Each stored key is charged to an *account*, usually that of its caller's certificate. A certificate may store another
key while it holds fewer keys than are free. So a single caller gets half of the capacity, and `n` busy callers each get
as much as stays free for the others.

An operator's commands and the requests for ID blocks must work even then. Beyond the certificate's share, each of these
commands has a reserve in an account of its own.
"""

from __future__ import annotations

from typing import NamedTuple

from raftreg.state import limits
from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import (
    KEY_ACCOUNTS,
    View,
    prefix_end,
    read_shared_head,
    unpack_row,
)
from raftreg.state.schema import Actor, Command

_BLOCK_OPS = frozenset(("grant_block", "seal_blocks"))
_HOUR_US = 3600 * 1_000_000

# Keys expire at the rate at which they were stored a day ago, so an immediate retry is futile.
_RETRY_AFTER_S = 60
_FOR_IDS = "Allocate IDs without a key, as the Python client does from release 0.6.0 on"
_FOR_OTHER_WRITES = "Put several writes into one atomic batch, which needs one key, or send fewer writes"


class Account(NamedTuple):
    """The number of stored idempotency keys that are charged to a certificate, or to one of its reserves."""

    name: str
    keys: int


def choose_account(ctx: Context, command: Command) -> str:
    """Return the account that has capacity for the command's new idempotency key. Raises Refused if there is none."""
    actor: Actor = command.get("actor") or {}
    certificate = actor.get("certificate") or ""
    held = ctx.keys_of(certificate)
    if held < limits.IDEMPOTENCY_ROWS_MAX - ctx.head.keys:
        return certificate
    if actor.get("admin") or command["op"] in _BLOCK_OPS:
        reserve = f"{certificate} ({command['op']})"
        if ctx.keys_of(reserve) < limits.IDEMPOTENCY_ROWS_MAX // limits.IDEMPOTENCY_RESERVE_DIVISOR:
            return reserve
    remedy = _FOR_IDS if command["op"] == "allocate_ids" else _FOR_OTHER_WRITES
    raise Refused(
        "too_many_keys",
        f"the certificate '{certificate}' has used up its share of the idempotency keys: it holds {held}, and each is "
        f"kept for {limits.IDEMPOTENCY_RETENTION_US // _HOUR_US} hours. {remedy}",
        retry_after_s=_RETRY_AFTER_S,
    )


def accounts(view: View) -> list[Account]:
    """Return all accounts that hold idempotency keys."""
    return [Account(*unpack_row(value)) for _, value in view.scan(KEY_ACCOUNTS, prefix_end(KEY_ACCOUNTS))]


def share(view: View, account: Account) -> int:
    """Return how many idempotency keys a certificate can hold, if all other keys stay as they are."""
    others = read_shared_head(view).keys - account.keys
    return (limits.IDEMPOTENCY_ROWS_MAX - others + 1) // 2
