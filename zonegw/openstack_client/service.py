"""Requests to one OpenStack service through keystoneauth: retries, paging, and error text without secrets.

The resource layer of openstacksdk is not used: it follows `next` links to any host with the token, takes a truncated
list of Keystone for a whole one, and may retry a POST.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import requests
from keystoneauth1.exceptions import ClientException
from keystoneauth1.session import Session

from zonegw.errors import ConfigError

RETRIES_MAX = 3
"""How often a request is repeated after a failed connection, and how often after a transient status."""
MESSAGE_CHARS_MAX = 300
"""The most characters of a service's error text that a message quotes."""
CHUNK_BYTES = 1024 * 1024
"""The size of the pieces in which a download is read."""
PATCH_HEADERS = {"Content-Type": "application/openstack-images-v2.1-json-patch"}


class NoResponse(Exception):
    """A request has had no response, so its effect is unknown. The message is that of keystoneauth."""


@dataclass(frozen=True)
class Token:
    """A Keystone token with which the operator's user acts in `project`."""

    project: str
    secret: str = field(repr=False)


@dataclass(frozen=True)
class Service:
    """A kind of service. `name` is for messages, `type` is in the catalogue, and `version` is the default value of the
    microversion header.
    """

    name: str
    type: str
    version: str | None = None
    transient_statuses: tuple[int, ...] = (429, 500, 502, 503, 504)
    """The HTTP statuses after which a request is repeated, if that is safe."""


class ServiceClient:
    """Sends requests to the `service` at `url`, and leaves the meaning of each status to the caller.

    If the endpoint depends on the project, `url` is that for the operator's `project`.
    """

    def __init__(self, service: Service, session: Session, url: str, project: str = "") -> None:
        self.service = service
        self.session = session
        self.url = url
        self._project = project

    def send(
        self,
        method: str,
        path: str,
        *,
        retry: bool,
        token: Token | None = None,
        headers: Mapping[str, str] | None = None,
        **options: Any,
    ) -> requests.Response:
        """Send a request, and return its response, whatever the status. Raises NoResponse.

        `retry` means that the request is safe to repeat. A `token` replaces the operator's login. `options` are passed
        to keystoneauth's `Session.request`, whose log stays off because bodies can hold secrets.
        """
        url = f"{self.url}/"
        all_headers = dict(headers or {})
        if method == "PATCH":
            all_headers |= PATCH_HEADERS
        if token:
            all_headers["X-Auth-Token"] = token.secret
            options["authenticated"] = False
            # Nova and Cinder refuse a URL that names another project than the token does.
            url = re.sub(f"/{re.escape(self._project)}/$", f"/{token.project}/", url)
        if retry:
            options["connect_retries"] = RETRIES_MAX
            options["status_code_retries"] = RETRIES_MAX
            options["retriable_status_codes"] = list(self.service.transient_statuses)
        try:
            return self.session.request(url + path, method, headers=all_headers, raise_exc=False, log=False, **options)
        except ClientException as error:
            is_untrusted = "unable to get local issuer certificate" in str(error)
            remedy = "; add the service's CA to the file of --os-cacert" if is_untrusted else ""
            raise NoResponse(f"{error}{remedy}") from error

    def next_marker(self, page: Mapping[str, Any], key: str, id_field: str = "id") -> str | None:
        """Return the `marker` that continues a list after `page`, whose items are under `key`; None at the list's end.

        The page's `next` link is never followed, because it can name any host. Raises ConfigError if the service has
        truncated the list.
        """
        links = {link["rel"]: link["href"] for link in page.get(f"{key}_links", ())}
        has_next = (links or page.get("links", page)).get("next")
        if not has_next and page.get("truncated"):
            raise ConfigError(f"{self.service.name} lists only some of its {key}: raise its `list_limit`")
        return page[key][-1][id_field] if has_next and page[key] else None


def plain_error(text: str, secret: str | None = None) -> str:
    """Return a service's error text as one line, without HTML tags and without `secret`."""
    if secret:
        text = text.replace(secret, "[hidden]")
    return " ".join(re.sub(r"<[^>]*>", " ", text).split())
