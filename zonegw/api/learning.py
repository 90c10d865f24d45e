"""Delays requests until the catalogue has the images that their responses depend on.

This applies to zones with `registry.learn_tenants`, which fetch a project's images from the registry only when they
are first needed.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import wraps
from typing import Protocol

from aiohttp import web
from aiohttp.typedefs import Handler

from zonegw.api import v1_query
from zonegw.api.context import IS_STALE, identity
from zonegw.database import learnt_projects
from zonegw.errors import Unavailable
from zonegw.images.images import Images
from zonegw.images.query import ListQuery, parse_query
from zonegw.images.reads import is_uuid

# This header is "partial" if an administrator's list contains only the images that this zone holds.
CATALOGUE_HEADER = "X-Zonegw-Catalogue"
_IS_PARTIAL = web.RequestKey("is_partial", bool)
_NUMBER_DIGITS_MAX = 15

Wait = Callable[[web.Request], Awaitable[None]]


class Projects(Protocol):
    """Fetches projects' images from the registry on demand, for a zone with `registry.learn_tenants`. `note_use` only
    keeps a project that was fetched, and `note` only starts the fetch; the other methods wait for it.
    """

    def note_use(self, project: str) -> None: ...

    async def note(self, project: str) -> None: ...

    async def require(self, projects: list[str]) -> None: ...

    async def require_owners(self, images: list[str | int]) -> None: ...

    async def require_owned(self, project: str) -> None: ...


class CatalogueWaits:
    """Wraps the Images API's handlers, so that a request first waits until the images that it needs were fetched from
    the registry. Only a zone with `registry.learn_tenants` fetches them on demand.
    """

    def __init__(self, images: Images, projects: Projects) -> None:
        self._images = images
        self._projects = projects

    def wrap(self, route: web.RouteDef) -> web.RouteDef:
        if (wait := self._choose_wait(route.method, route.path)) is None:
            return route
        handler: Handler = route.handler
        store = self._images.store
        catalogue = self._images.catalogue

        @wraps(handler)
        async def waiting(request: web.Request) -> web.StreamResponse:
            read = store.committed()
            if learnt_projects.is_partial(read) and not request.get(IS_STALE):
                if catalogue.position(read) is not None:
                    await wait(request)
                # Check now, because the first images may arrive before the handler checks.
                elif wait in (self._before_list_v1, self._before_list_v2):
                    self._images.require_catalogue(read)
            response = await handler(request)
            if _IS_PARTIAL in request:
                response.headers[CATALOGUE_HEADER] = "partial"
            return response

        return web.RouteDef(route.method, route.path, waiting, route.kwargs)

    def _choose_wait(self, method: str, path: str) -> Wait | None:
        if path in ("/v2/images", "/v1/", "/v1/images", "/v1/images/detail"):
            if method == "POST":
                return self._before_create
            return self._before_list_v2 if path == "/v2/images" else self._before_list_v1
        if "{id" in path and path.startswith(("/v2/images/", "/v1/images/", "/v2/stores/", "/v2/cache/")):
            return self._before_image_request
        if path.startswith("/v1/shared-images/"):
            return self._before_shared_images
        return self._wait_for_own_project if path == "/v2/info/usage" else None

    async def _wait_for_own_project(self, request: web.Request) -> None:
        await self._projects.require([identity(request).project])

    async def _before_create(self, request: web.Request) -> None:
        """Before an image is created, wait for the project's images, so that quotas count them all.

        If they are unavailable, the request proceeds: a backup must not fail for that reason.
        """
        with suppress(Unavailable):
            await self._wait_for_own_project(request)

    async def _before_image_request(self, request: web.Request) -> None:
        name = request.match_info["id"]
        if request.path.startswith("/v2"):
            await self._wait_for_images(request, [name] if is_uuid(name) else [])
        elif name.isascii() and name.isdigit() and len(name) <= _NUMBER_DIGITS_MAX:
            await self._wait_for_images(request, [int(name)])

    async def _wait_for_images(self, request: web.Request, names: Sequence[str | int]) -> None:
        who = identity(request)
        if not (missing := self._missing(names)):
            await self._projects.note(who.project)
            missing = self._missing(names)  # the project may have been forgotten just now
        if who.is_admin:
            self._note_owners(names)
        if missing and who.is_admin:
            await self._projects.require_owners(missing)
        elif missing:
            await self._wait_for_own_project(request)

    def _missing(self, names: Sequence[str | int]) -> list[str | int]:
        read = self._images.store.committed()
        catalogue = self._images.catalogue
        return [
            name
            for name in names
            if not (catalogue.by_number(read, name) if isinstance(name, int) else catalogue.is_used(read, name))
        ]

    def _note_owners(self, names: Sequence[str | int]) -> None:
        """Count an administrator's request for these images as a use of the zone by their owners."""
        read = self._images.store.committed()
        catalogue = self._images.catalogue
        for name in names:
            image = catalogue.by_number(read, name) if isinstance(name, int) else catalogue.get_cached(read, name)
            if image is not None and image["owner"] is not None:
                self._projects.note_use(image["owner"])

    async def _before_list_v2(self, request: web.Request) -> None:
        who = identity(request)
        images = self._images
        if not who.is_admin and learnt_projects.is_held(images.store.committed(), who.project):
            self._projects.note_use(who.project)
            return
        query = parse_query(images.projects.query(request.query.items()), images.limits)
        if query.visibility in ("public", "community"):
            await self._projects.note(who.project)
        elif query.uuids is not None:
            await self._wait_for_images(request, [uuid for uuid in query.uuids if is_uuid(uuid)])
        elif query.number is not None:
            await self._wait_for_images(request, [query.number])
        else:
            await self._wait_for_listed_project(request, query)

    async def _before_list_v1(self, request: web.Request) -> None:
        pairs = self._images.projects.query(request.query.items())
        await self._wait_for_listed_project(request, v1_query.parse(pairs, identity(request), self._images.limits))

    async def _wait_for_listed_project(self, request: web.Request, query: ListQuery) -> None:
        if not identity(request).is_admin or query.as_project:
            await self._wait_for_own_project(request)
        elif query.owner is not None:
            await self._projects.require_owned(query.owner)
        else:
            with suppress(Unavailable):
                await self._wait_for_own_project(request)
            request[_IS_PARTIAL] = True

    async def _before_shared_images(self, request: web.Request) -> None:
        who = identity(request)
        member = self._images.projects.inward(request.match_info["member"])
        await self._projects.require([member if who.is_admin else who.project])
