"""Serves reads at a gateway that can't reach a majority of its group (`images.stale_reads`).

The gateway serves the metadata and data of active images that are public or belong to the client's project, so that
servers still boot, and marks these responses as stale. Any other access may have been withdrawn since: a share, a
community image, or the reach of an administrator or a service. Everything else gets 503, never 404 or 403, because
clients treat those statuses as final.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from aiohttp import web

from zonegw.api.context import IS_STALE, identity
from zonegw.config.gateway import Config
from zonegw.errors import Forbidden, NoQuorum, NotFound
from zonegw.gateway.role import Role
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles

_BY_UUID = frozenset({"/v2/images/{id}", "/v2/images/{id}/file", "/v2/images/{id}/locations"})
_BY_NUMBER = "/v1/images/{id}"


class StaleReads:
    """Serves reads linearizably or, without a majority and with `images.stale_reads`, from possibly stale local
    state.
    """

    def __init__(self, config: Config, replica: Replica, roles: Roles) -> None:
        self._is_on = config.stale_reads
        self._replica = replica
        self._roles = roles

    async def serve(
        self, request: web.Request, handle: Callable[[Role], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Serve a read with `handle` once this gateway has caught up, or as a stale read if that is allowed.

        Raises NoQuorum, and the errors of `handle`.
        """
        replica = self._replica
        try:
            await replica.caught_up(waits_for_majority=not self._is_on)
        except NoQuorum:
            if not (self._is_on and replica.lacks_majority):
                raise
            with suppress(NotFound, Forbidden):
                if _may_be_stale(self._roles.current, request):
                    request[IS_STALE] = True
                    return await handle(self._roles.current)
            request[IS_STALE] = False
            if replica.leadership.lost_for_long():
                raise
            await replica.caught_up()  # the others may be back in a moment
        return await handle(self._roles.current)


def _may_be_stale(role: Role, request: web.Request) -> bool:
    """Return whether the request reads a single active image that is public or belongs to the client's project.

    Raises NotFound or Forbidden for that image.
    """
    resource = request.match_info.route.resource
    name = request.match_info.get("id", "")
    path = None if resource is None else resource.canonical
    if path in _BY_UUID:
        image = role.images.show(identity(request), name)
    elif path == _BY_NUMBER and name.isascii() and name.isdigit() and len(name) <= 18:
        image = role.images.show_numbered(identity(request), int(name))
    else:
        return False
    is_own = image["owner"] == identity(request).project
    return image["status"] == "active" and (is_own or image["visibility"] == "public")
