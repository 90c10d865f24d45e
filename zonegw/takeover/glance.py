"""A client of Glance's API, from v2.5 (Ocata) on, for an administrator."""

import html
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cached_property
from typing import Any, TypeVar
from urllib.parse import quote
from uuid import uuid4

import orjson
import requests
from keystoneauth1.session import Session

from zonegw.openstack_client.service import (
    CHUNK_BYTES,
    MESSAGE_CHARS_MAX,
    NoResponse,
    Service,
    ServiceClient,
    plain_error,
)
from zonegw.takeover.documents import Document

Item = TypeVar("Item")
Result = TypeVar("Result")

# The number of concurrent requests. It is low, because Glance still serves its users.
REQUESTS_MAX = 8
# An image can have hundreds of KiB of properties.
PAGE_IMAGES = 200
_FREEZE_PROBES = 5
# The statuses with which Glance's policy or a proxy forbids a request.
_FORBIDDEN = (403, 405)
_SAMPLES: list[dict[str, str]] = [
    visibility | hidden for hidden in ({}, {"os_hidden": "true"}) for visibility in ({}, {"visibility": "community"})
]
_GLANCE = Service("Glance", "image", transient_statuses=(429, 502, 503, 504))
_ERROR_PAGE_CHARS_MAX = 4000


class GlanceError(RuntimeError):
    """A `zonegw glance` command can't use Glance, for example because the login or a request failed."""


class GlanceRefused(GlanceError):
    """Glance has refused a request, or a transfer of one image's data has failed. `status` is an HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Glance:
    """A client of one Glance, logged in as an administrator who has `roles`.

    Paths are relative to /v2. Failed requests raise GlanceError.
    """

    def __init__(self, session: Session, url: str, roles: Sequence[str] = ("admin",)) -> None:
        self._client = ServiceClient(_GLANCE, session, f"{url}/v2")
        self.url = url
        self.roles = roles
        self._shows_members_of: set[str | None] = set()
        self._threads = ThreadPoolExecutor(REQUESTS_MAX)
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._threads.shutdown(wait=False, cancel_futures=True)

    def check(self) -> None:
        """Check that the endpoint is a real Glance, and that the user is its administrator. Raises GlanceError.

        After the switch-over, Keystone's service catalogue points to a gateway instead.
        """
        if (schema := self.get("schemas/image", 300, 404)) is None:
            raise GlanceError(f"{self.url} responds, but not as Glance: check the endpoint")
        if "os_glance_v1_id" in schema.get("properties", ()):
            raise GlanceError(f"{self.url} is a gateway: give the address of Glance itself with --endpoint")
        if not self._is_administrator():
            raise GlanceError(
                "Glance would hide images from this user: log in as a user who passes its rule `context_is_admin`"
            )

    def _is_administrator(self) -> bool:
        """Return whether Glance treats the user as an administrator, which the user's roles don't show.

        The probe tries to set an image's owner, which only an administrator may do, regardless of the policy.
        """
        if image := self._any_image():
            refused = self._failing_patch(image, {"op": "replace", "path": "/owner", "value": image["owner"]})
            if "non admin" in str(refused):
                return False
            if refused.status == 409 or "modify_image" in str(refused):
                return True
        return self.get("tasks", 403, limit=1) is not None

    @cached_property
    def is_frozen(self) -> bool:
        """Whether Glance forbids creating and changing images.

        The probe is repeated, to reach several machines behind a load balancer. Deletes aren't probed, because there is
        no harmless way to try one.
        """
        image = self._any_image()
        # Both bodies make the create fail: Glance never reuses an ID, and it validates `min_ram` after its policy.
        body = {"id": image["id"]} if image else {"min_ram": -1}
        return all(
            self._refusal("POST", "images", json=body).status in _FORBIDDEN
            and (image is None or self._failing_patch(image).status in _FORBIDDEN)
            for _ in range(_FREEZE_PROBES)
        )

    def _any_image(self) -> Document | None:
        lists = (self.get("images", 400, limit=1, **query) for query in _SAMPLES)
        return next((found["images"][0] for found in lists if found and found["images"]), None)

    def _failing_patch(self, image: Document, *changes: Document) -> GlanceRefused:
        """Probe Glance's policy with a PATCH that is built to fail, and return the refusal.

        Glance checks its policy for each change, and saves none because the appended last change fails.
        """
        body = orjson.dumps([*changes, {"op": "remove", "path": f"/absent_{uuid4().hex}"}])
        return self._refusal("PATCH", f"images/{image['id']}", data=body)

    def _refusal(self, method: str, path: str, **options: Any) -> GlanceRefused:
        try:
            return GlanceRefused(self.send(method, path, **options).status_code, "")
        except GlanceRefused as refused:
            return refused

    def map_parallel(self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Run `work` on the items in a pool of threads, and return the results in order."""
        return list(self._threads.map(work, items))

    # Requests.

    def send(self, method: str, path: str, **options: Any) -> requests.Response:
        """Send a request to Glance, and return the response. Raises GlanceRefused for a status of 300 or above.

        `options` are passed to `ServiceClient.send`.
        """
        try:
            response = self._client.send(method, path, retry=method == "GET", **options)
        except NoResponse as error:
            raise GlanceError(f"Glance does not respond: {error}") from None
        if (status := response.status_code) >= 300:
            raise GlanceRefused(
                status, f"Glance responds to {method} /v2/{path} with {status}: {_reason(response.text)}"
            )
        return response

    def get(self, path: str, *absent: int, **query: Any) -> Any:
        """GET a JSON document from Glance. Return None if the response has one of the error statuses in `absent`."""
        try:
            return orjson.loads(self.send("GET", path, params=query).content)
        except GlanceRefused as refused:
            if refused.status in absent:
                return None
            raise
        except orjson.JSONDecodeError:
            raise GlanceError(f"{self.url} responds, but not as Glance: check the endpoint") from None

    # Images.

    def pages(self) -> Iterator[list[Document]]:
        """Yield all of Glance's images in pages, except killed and deleted ones.

        An image that changes meanwhile may appear twice, or not at all.
        """
        queries = [{"visibility": "all"}]
        if self.get("images", 400, visibility="all", limit=1) is None:
            queries = [{}, {"visibility": "community"}]
            if self.get("images", 400, visibility="community", limit=1) is None:
                raise GlanceError(
                    "this Glance is older than API v2.5 (Ocata), and its image sharing is incompatible: upgrade it"
                )
        for query in queries:
            for hidden in ({}, {"os_hidden": "true"}):
                yield from self._pages("images", "id", query | hidden | {"sort_key": "id", "sort_dir": "asc"})

    def _pages(self, path: str, key: str, query: dict[str, str]) -> Iterator[list[Document]]:
        """Yield the pages of the list at `path`. The next page is fetched while the caller works on the current one."""
        name = path.rpartition("/")[2]
        next_page = self._threads.submit(self.get, path, limit=PAGE_IMAGES, **query)
        while True:
            page = next_page.result()
            items = page[name]
            if not items:
                return
            if (marker := self._client.next_marker(page, name, key)) is None:
                yield items
                return
            next_page = self._threads.submit(self.get, path, limit=PAGE_IMAGES, marker=marker, **query)
            yield items

    def image(self, uuid: str) -> Document | None:
        found: Document | None = self.get(f"images/{uuid}", 404)
        return found

    def has_deleted(self, uuid: str) -> bool:
        """Return whether Glance has deleted this image, as opposed to hiding it or never having had it.

        All three cases give a 404. But an unknown ID is not a valid list marker, and the 404 for a hidden image doesn't
        repeat the ID.
        """
        refused = self._refusal("GET", f"images/{uuid}")
        is_named = refused.status == 404 and uuid in str(refused).partition(": ")[2]
        return is_named and self.get("images", 400, 403, 404, marker=uuid, limit=1) is not None

    def members(self, image: Document) -> list[Document]:
        """Return the members of a shared image, or an empty list for other images, whose members Glance doesn't show.

        Raises GlanceRefused if Glance's policy hides the members. Glance then returns an empty list too, so a request
        for a single member serves as a probe, until it has passed for the image's owner.
        """
        if image["visibility"] != "shared":
            return []
        path = f"images/{image['id']}/members"
        members: list[Document] = self.get(path)["members"]
        is_open = members or image["owner"] in self._shows_members_of
        if not is_open and "not authorized" in str(self._refusal("GET", f"{path}/{uuid4().hex}")):
            raise GlanceRefused(403, "Glance's policy hides the image's members from this user by the rule get_member")
        self._shows_members_of.add(image["owner"])
        return members

    def locations(self, image: Document) -> list[Document] | None:
        """Return the image's locations, or None if Glance doesn't show them. Their URLs can contain passwords."""
        found: list[Document] | None = image.get("locations")
        if not found:
            found = self.get(f"images/{image['id']}/locations", 403, 404, 405)
        return [{"url": image["direct_url"]}] if found is None and "direct_url" in image else found

    def data(self, uuid: str) -> Generator[bytes] | None:
        """Start downloading the image's data, and return a generator of their pieces, or None if it has no data."""
        response = self.send("GET", f"images/{uuid}/file", stream=True, headers={"Accept-Encoding": "identity"})
        if response.status_code == 204:
            response.close()
            return None
        return self._pieces(response)

    def head(self, uuid: str) -> bytes | None:
        """Download and return the first piece of the image's data, or None if it has no data."""
        if (pieces := self.data(uuid)) is None:
            return None
        with closing(pieces):
            return next(pieces, b"")

    def _pieces(self, response: requests.Response) -> Generator[bytes]:
        try:
            with response:
                yield from self.until_closed(response.iter_content(CHUNK_BYTES))
        except requests.RequestException:
            raise GlanceRefused(502, "the download from Glance failed: check its log and the network") from None

    def until_closed(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the pieces, but raise GlanceError after `close`, so that Ctrl-C ends all threads' transfers."""
        for piece in pieces:
            if self._is_closed:
                raise GlanceError("the transfer was interrupted")
            yield piece

    # Metadata definitions.

    def namespaces(self) -> list[str]:
        return [entry["namespace"] for page in self._pages("metadefs/namespaces", "namespace", {}) for entry in page]

    def namespace(self, name: str) -> Document:
        found: Document = self.get(f"metadefs/namespaces/{quote(name, safe=':')}")
        return found


def _reason(text: str) -> str:
    """Extract the plain text of Glance's error page. URLs are masked, because locations can contain passwords."""
    body = re.sub(r"(?s)<(title|h1)>.*?</\1>", " ", text[:_ERROR_PAGE_CHARS_MAX])
    words = html.unescape(plain_error(body)).split()
    return " ".join("URL" if "://" in word else word for word in words)[:MESSAGE_CHARS_MAX]
