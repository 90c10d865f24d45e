"""A client of Glance's API, from v2.5 (Ocata) on, for an administrator."""

import html
import re
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar
from urllib.parse import quote

import orjson
import requests
from keystoneauth1.exceptions import ClientException
from keystoneauth1.identity.base import BaseIdentityPlugin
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
_REPEATED: dict[str, Any] = {
    "connect_retries": 3, "status_code_retries": 3, "retriable_status_codes": [429, 502, 503, 504],
}  # fmt: skip


class GlanceError(RuntimeError):
    """Glance or Keystone can't be used."""


class GlanceRefused(GlanceError):
    """Glance has answered one request with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Glance:
    """All methods raise GlanceError. Paths are below /v2."""

    def __init__(self, session: Session, url: str) -> None:
        self._session, self.url = session, url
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
        # A bare token does not tell its roles, and images that are hidden from it would be taken for deleted.
        if not isinstance(self._session.auth, BaseIdentityPlugin) and self.get("tasks", 403, limit=1) is None:
            raise GlanceError(
                "Glance would hide images from this user, who may not list its tasks: log in as an administrator"
            )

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

    def members(self, image: Document) -> list[Document]:
        """Glance shows them for shared images only."""
        return self.get(f"images/{image['id']}/members")["members"] if image["visibility"] == "shared" else []

    def locations(self, image: Document) -> list[Document] | None:
        """None if Glance does not show them. Their URLs can have passwords."""
        found: list[Document] | None = image.get("locations") or self.get(
            f"images/{image['id']}/locations", 403, 404, 405
        )
        return [{"url": image["direct_url"]}] if found is None and "direct_url" in image else found

    def data(self, uuid: str) -> Iterator[bytes] | None:
        """None if the image has none."""
        answer = self.send("GET", f"images/{uuid}/file", stream=True, headers={"Accept-Encoding": "identity"})
        if answer.status_code == 204:
            answer.close()
            return None
        return self._pieces(answer)

    def _pieces(self, answer: requests.Response) -> Iterator[bytes]:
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
