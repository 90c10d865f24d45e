"""Operator socket: revocations of static tokens, which apply to all gateways of the zone."""

from collections.abc import Mapping
from typing import Protocol

from aiohttp import web

from raftreg.listeners.request_log import note, note_effect
from zonegw.database.store import Store
from zonegw.errors import BadRequest
from zonegw.identity.authenticator import Authenticator
from zonegw.identity.revoked_tokens import RevokedTokens, revoked_ids
from zonegw.identity.static_tokens import ID_CHARS, REVOCATIONS_PATH, TokenState
from zonegw.operators.app import json_object, json_response


class TokenHolders(Protocol):
    """Asks the other gateways of a group about a static token that was just revoked."""

    async def confirm_revocation(self, token_id: str) -> Mapping[str, TokenState]: ...


class TokenHandlers:
    """Handlers that revoke a static token, and list the revoked ones."""

    def __init__(
        self, store: Store, revoked: RevokedTokens, authenticator: Authenticator, others: TokenHolders | None
    ) -> None:
        self._store = store
        self._revoked = revoked
        self._authenticator = authenticator
        self._others = others

    def routes(self) -> list[web.RouteDef]:
        return [web.get(REVOCATIONS_PATH, self.list_ids), web.post(REVOCATIONS_PATH, self.revoke)]

    async def list_ids(self, _request: web.Request) -> web.Response:
        return json_response({"ids": sorted(revoked_ids(self._store.committed()))})

    async def revoke(self, request: web.Request) -> web.Response:
        """Revoke the token {"id": ID}. Respond with its `TokenState` "here", and at the "others" by their names.

        The ID need not be in this gateway's file, since an unreachable gateway may have it.
        """
        token_id = (await json_object(request)).get("id")
        if not isinstance(token_id, str) or not 0 < len(token_id) <= ID_CHARS:
            raise BadRequest(f"{token_id!r:.60} is not the ID of a token: `zonegw token list` shows the IDs")
        note(request, revoked_id=token_id)
        note_effect(has_changed=await self._revoked.add(token_id))
        others = await self._others.confirm_revocation(token_id) if self._others else {}
        return json_response({"here": self._authenticator.state_of_revoked(token_id), "others": others})
