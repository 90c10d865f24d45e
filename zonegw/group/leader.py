"""Sends steps (`zonegw.blobs.steps`) to the group's current leader, and retries them across changes of leadership."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, get_args

import msgspec
from aiohttp import web

from raftreg.raft.clock import now
from zonegw import errors
from zonegw.blobs.steps import Result, Step
from zonegw.errors import BadRequest, GatewayError, LeaseLost, OutcomeUnknown, Unavailable
from zonegw.gateway.role import Role
from zonegw.group.roles import Roles
from zonegw.group.routing import Router, misdirected
from zonegw.group.store import leadership_lost

STEPS_PATH = "/steps"
_RETRY_S = 0.05
# The limit for an encoded step: all metadata of an image twice, or the keys of all uploads of a gateway.
_STEP_MAX_BYTES = 4 << 20


class Refusal(msgspec.Struct):
    """A GatewayError serialized for another gateway. `kind` names its nearest class in `zonegw.errors`."""

    kind: str
    message: str
    cause: str
    retry_after_s: int | None
    definite: bool

    @classmethod
    def of(cls, error: GatewayError) -> "Refusal":
        kind = next(kind for kind in type(error).__mro__ if kind.__module__ == errors.__name__)
        return cls(kind.__name__, error.message, error.cause, error.retry_after_s, error.definite)

    def error(self) -> GatewayError:
        kind: type[GatewayError] = getattr(errors, self.kind, Unavailable)
        error = kind.__new__(kind)  # some constructors compose the message
        GatewayError.__init__(error, self.message, cause=self.cause, retry_after_s=self.retry_after_s)
        error.definite = self.definite
        return error


class Verdict(msgspec.Struct):
    """The outcome of a step at the leader, confirmed by a quorum: a result or a refusal."""

    result: Any = None
    refusal: Refusal | None = None


async def decide(roles: Roles, step: Step[Any]) -> Verdict:
    """Run a step at this gateway as the leader, and return its result or refusal.

    Raises NotLeader, or OutcomeUnknown if leadership ends meanwhile.
    """

    async def take(role: Role) -> Verdict:
        try:
            role.identity.revoked_tokens.check(step.new_client())
            return Verdict(await role.blobs.steps.take(step))
        except GatewayError as error:
            await role.store.durable()  # fails if the error was the end of leadership
            return Verdict(refusal=Refusal.of(error))

    return await roles.write(take)


async def retry_until_decided(step: Step[Result], attempt: Callable[[], Awaitable[Verdict]]) -> Result:
    """Retry `attempt` until a leader decides the step or the step's timeout expires. Return its result or raise its
    error.

    `attempt` raises Unavailable or OutcomeUnknown while no leader decides.
    """
    deadline = now() + step.leader_timeout_s()
    may_have_run = False
    while True:
        try:
            verdict = await attempt()
            break
        except (Unavailable, OutcomeUnknown) as error:
            may_have_run |= step.changes_image and not error.definite
            if now() >= deadline:
                if may_have_run:
                    raise leadership_lost() from None
                if error.definite:
                    raise error from None
                raise Unavailable(
                    "the leading gateway of this zone has changed or failed; try again", cause=error.cause
                ) from None
        await asyncio.sleep(_RETRY_S)
    if verdict.refusal is None:
        result: Result = verdict.result
        return result
    refusal = verdict.refusal.error()
    may_lack_receipt = isinstance(refusal, LeaseLost) and now() >= deadline
    if may_have_run and may_lack_receipt:
        raise leadership_lost()
    raise refusal


class Leader:
    """The client and the API handler through which any gateway of the group runs steps at the current leader."""

    def __init__(self, router: Router, roles: Roles) -> None:
        self._router = router
        self._roles = roles

    async def ask(self, step: Step[Result], /) -> Result:
        """Run a step at the group's current leader, and return its result.

        Raises the leader's refusal, Unavailable without a leader, or OutcomeUnknown.
        """
        return await retry_until_decided(
            step, lambda: self._router.at_leader(lambda: decide(self._roles, step), lambda name: self._send(step, name))
        )

    async def _send(self, step: Step[Any], leader: str) -> Verdict:
        try:
            body = msgspec.msgpack.encode(step)
        except (UnicodeError, OverflowError):
            raise BadRequest("the request has a string that is not UTF-8, or a number that is too large") from None
        kind: type = type(step)
        response = await self._router.request_leader(leader, "POST", f"{STEPS_PATH}/{kind.__name__}", body)
        if response.status == web.HTTPInternalServerError.status_code:
            raise GatewayError(
                "The gateway failed to process the request; its log has the reason.", cause=f"see the log of {leader}"
            )
        if response.status != 200:
            raise OutcomeUnknown(
                "the leading gateway of this zone did not confirm the request, which may or may not have taken effect",
                cause=response.text,
            )
        verdict = msgspec.msgpack.decode(response.body, type=Verdict)
        return verdict if verdict.refusal else Verdict(msgspec.convert(verdict.result, _result_type(kind)))

    def routes(self) -> list[web.RouteDef]:
        return [web.post(STEPS_PATH + "/{kind}", self._serve)]

    async def _serve(self, request: web.Request) -> web.Response:
        kind = self._roles.current.blobs.steps.kinds.get(request.match_info["kind"])
        if kind is None:
            raise errors.NotFound("this gateway's release doesn't support the requested kind of step")
        step = msgspec.msgpack.decode(await request.clone(client_max_size=_STEP_MAX_BYTES).read(), type=kind)
        if not self._roles.accepts_write(is_long=False):
            return misdirected(request)
        return web.Response(body=msgspec.msgpack.encode(await decide(self._roles, step)))


@cache
def _result_type(kind: Any) -> Any:
    """Return the result type `R` of a step class that derives from `Step[R]`."""
    return get_args(kind.__orig_bases__[0])[0]
