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
from keystoneauth1.exceptions import ClientException
from keystoneauth1.session import Session

from zonegw.takeover.documents import Document

Item = TypeVar("Item")
Result = TypeVar("Result")

# Glance goes on serving its users meanwhile.
REQUESTS_MAX = 8
# An image can have hundreds of KiB of properties.
PAGE_IMAGES = 200
# Glance may attach a volume before the first byte.
ANSWER_MAX_S = 300
PIECE_BYTES = 1024 * 1024
PATCH_HEADERS = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
_FREEZE_PROBES = 5
# By Glance's policy, or by a proxy.
_FORBIDDEN = (403, 405)
_SAMPLES: list[dict[str, str]] = [
    visibility | hidden for hidden in ({}, {"os_hidden": "true"}) for visibility in ({}, {"visibility": "community"})
]
_REPEATED: dict[str, Any] = {
    "connect_retries": 3,
    "status_code_retries": 3,
    "retriable_status_codes": [429, 502, 503, 504],
}


class GlanceError(RuntimeError):
    """Glance or Keystone can't be used."""


class GlanceRefused(GlanceError):
    """Glance has answered one request with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Glance:
    """All methods raise GlanceError. Paths are below /v2. `roles` are those of the user."""

    def __init__(self, session: Session, url: str, roles: Sequence[str] = ("admin",)) -> None:
        self._session = session
        self.url = url
        self.roles = roles
        self._shows_members_of: set[str | None] = set()
        self._threads = ThreadPoolExecutor(REQUESTS_MAX)
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._threads.shutdown(wait=False, cancel_futures=True)

    def check(self) -> None:
        """After the switch, the service catalogue leads to a gateway."""
        if (schema := self.get("schemas/image", 300, 404)) is None:
            raise GlanceError(f"{self.url} answers, but not as Glance: check the endpoint")
        if "os_glance_v1_id" in schema.get("properties", ()):
            raise GlanceError(f"{self.url} is a gateway: give the address of Glance itself with --endpoint")
        if not self._is_administrator():
            raise GlanceError(
                "Glance would hide images from this user: log in as one whom `context_is_admin` of its policy accepts"
            )

    def _is_administrator(self) -> bool:
        """No role shows that. Only an administrator may set an owner, whatever the policy says of other requests."""
        if image := self._any_image():
            refused = self._failing_patch(image, {"op": "replace", "path": "/owner", "value": image["owner"]})
            if "non admin" in str(refused):
                return False
            if refused.status == 409 or "modify_image" in str(refused):
                return True
        return self.get("tasks", 403, limit=1) is not None

    @cached_property
    def is_frozen(self) -> bool:
        """Whether Glance forbids new images and changes. It is asked several times, for the machines of a balancer.
        There is no harmless way to try a delete."""
        image = self._any_image()
        # Glance never gives an ID twice. It looks at `min_ram` after its policy.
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
        """Glance checks its policy for each change, and saves none if the last one fails."""
        body = orjson.dumps([*changes, {"op": "remove", "path": f"/absent_{uuid4().hex}"}])
        return self._refusal("PATCH", f"images/{image['id']}", data=body, headers=PATCH_HEADERS)

    def _refusal(self, method: str, path: str, **options: Any) -> GlanceRefused:
        try:
            return GlanceRefused(self.send(method, path, **options).status_code, "")
        except GlanceRefused as refused:
            return refused

    def each(self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """The results of `work`, which runs for several items at once."""
        return list(self._threads.map(work, items))

    # Requests.

    def send(self, method: str, path: str, **options: Any) -> requests.Response:
        """`options` are those of keystoneauth's requests."""
        options |= _REPEATED if method == "GET" else {}
        try:
            answer = self._session.request(f"{self.url}/v2/{path}", method, raise_exc=False, log=False, **options)
        except ClientException as error:
            raise GlanceError(f"Glance does not answer: {error}") from None
        if (status := answer.status_code) >= 300:
            raise GlanceRefused(status, f"Glance answers {method} /v2/{path} with {status}: {_reason(answer.text)}")
        return answer

    def get(self, path: str, *absent: int, **query: Any) -> Any:
        """A JSON document; None after one of the statuses `absent`."""
        try:
            return orjson.loads(self.send("GET", path, params=query).content)
        except GlanceRefused as refused:
            if refused.status in absent:
                return None
            raise
        except orjson.JSONDecodeError:
            raise GlanceError(f"{self.url} answers, but not as Glance: check the endpoint") from None

    # Images.

    def pages(self) -> Iterator[list[Document]]:
        """All images but the killed and deleted ones. One that changes meanwhile may come twice, or not at all."""
        queries = [{"visibility": "all"}]
        if self.get("images", 400, visibility="all", limit=1) is None:
            queries = [{}, {"visibility": "community"}]
            if self.get("images", 400, visibility="community", limit=1) is None:
                raise GlanceError("this Glance is older than API v2.5 (Ocata), and shares images otherwise: upgrade it")
        for query in queries:
            for hidden in ({}, {"os_hidden": "true"}):
                yield from self._pages("images", "id", query | hidden | {"sort_key": "id", "sort_dir": "asc"})

    def _pages(self, path: str, key: str, query: dict[str, str]) -> Iterator[list[Document]]:
        """Each page is read while the caller works on the one before."""
        coming = self._threads.submit(self.get, path, limit=PAGE_IMAGES, **query)
        while items := (page := coming.result())[path.rpartition("/")[2]]:
            if not page.get("next"):
                yield items
                return
            coming = self._threads.submit(self.get, path, limit=PAGE_IMAGES, marker=items[-1][key], **query)
            yield items

    def image(self, uuid: str) -> Document | None:
        found: Document | None = self.get(f"images/{uuid}", 404)
        return found

    def has_deleted(self, uuid: str) -> bool:
        """Whether an image for which Glance answers 404 is in its database as deleted. Only then it is a valid marker
        for a list; and the answer for an image that the policy hides doesn't repeat the ID."""
        refused = self._refusal("GET", f"images/{uuid}")
        is_named = refused.status == 404 and uuid in str(refused).partition(": ")[2]
        return is_named and self.get("images", 400, 403, 404, marker=uuid, limit=1) is not None

    def members(self, image: Document) -> list[Document]:
        """Glance shows them for shared images only. Where its policy hides each, the list is empty, and only the
        request for a single one tells why. That is asked once for each owner."""
        if image["visibility"] != "shared":
            return []
        path = f"images/{image['id']}/members"
        members: list[Document] = self.get(path)["members"]
        is_open = members or image["owner"] in self._shows_members_of
        if not is_open and "not authorized" in str(self._refusal("GET", f"{path}/{uuid4().hex}")):
            raise GlanceRefused(403, "Glance's policy hides its members from this user by the rule get_member")
        self._shows_members_of.add(image["owner"])
        return members

    def locations(self, image: Document) -> list[Document] | None:
        """None if Glance does not show them. Their URLs can have passwords."""
        found: list[Document] | None = image.get("locations") or self.get(
            f"images/{image['id']}/locations", 403, 404, 405
        )
        return [{"url": image["direct_url"]}] if found is None and "direct_url" in image else found

    def data(self, uuid: str) -> Generator[bytes] | None:
        """None if the image has none."""
        answer = self.send("GET", f"images/{uuid}/file", stream=True, headers={"Accept-Encoding": "identity"})
        if answer.status_code == 204:
            answer.close()
            return None
        return self._pieces(answer)

    def head(self, uuid: str) -> bytes | None:
        """The beginning of the image's data; None if it has none."""
        if (pieces := self.data(uuid)) is None:
            return None
        with closing(pieces):
            return next(pieces, b"")

    def _pieces(self, answer: requests.Response) -> Generator[bytes]:
        try:
            with answer:
                yield from self.until_closed(answer.iter_content(PIECE_BYTES))
        except requests.RequestException:
            raise GlanceRefused(502, "Glance broke the download off: see its log") from None

    def until_closed(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """So that Ctrl-C ends the transfers of all threads."""
        for piece in pieces:
            if self._is_closed:
                raise GlanceError("interrupted")
            yield piece

    # Metadata definitions.

    def namespaces(self) -> list[str]:
        return [one["namespace"] for page in self._pages("metadefs/namespaces", "namespace", {}) for one in page]

    def namespace(self, name: str) -> Document:
        found: Document = self.get(f"metadefs/namespaces/{quote(name, safe=':')}")
        return found


def _reason(text: str) -> str:
    """The words of an error page. Glance quotes locations in them, which can have passwords."""
    words = html.unescape(re.sub(r"(?s)<(title|h1)>.*?</\1>|<[^>]*>", " ", text[:4000])).split()
    return " ".join("URL" if "://" in word else word for word in words)[:300]
