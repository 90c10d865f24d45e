"""[cors] of zonegw.toml: which web pages may use the Images API from a browser, with the names of oslo.middleware."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from raftreg.service.mistakes import warn

Origin = Annotated[
    str,
    Meta(
        pattern=r"\A(\*|https?://[^/\s]+)\Z",
        description='"*" or an origin without a slash at its end, for example "https://dashboard.example"',
    ),
]


@dataclass(frozen=True, slots=True)
class CorsRules:
    """Settings for cross-origin resource sharing (CORS), which Horizon needs to upload image data directly from the
    browser.
    """

    allowed_origin: tuple[Origin, ...] = ()
    """Origins of the web pages that may use the API; "*" allows all. Empty: none."""
    allow_credentials: bool = True
    """Whether a web page may send the browser's cookies and client certificates."""
    expose_headers: tuple[str, ...] = (
        "Content-MD5",
        "Location",
        "OpenStack-image-import-methods",
        "OpenStack-image-store-ids",
        "Retry-After",
        "X-OpenStack-Request-ID",
    )
    """Response headers that a web page may read."""
    max_age: int = 3600
    """Seconds for which a browser may cache the response to a preflight request."""
    allow_methods: tuple[str, ...] = ("GET", "PUT", "POST", "DELETE", "PATCH")
    """HTTP methods that a web page may use."""
    allow_headers: tuple[str, ...] = (
        "Accept-Encoding",
        "Content-MD5",
        "Range",
        "X-Auth-Token",
        "X-Image-Meta-Store",
        "X-OpenStack-Image-Size",
        "X-OpenStack-Request-ID",
    )
    """Request headers that a web page may send, in addition to those that browsers always allow."""

    def __post_init__(self) -> None:
        for origin in self.allowed_origin:
            sent = re.sub(r"^(https:.*):443$|^(http:.*):80$", r"\1\2", origin.lower()).replace("//*", "//HOST")
            if sent != origin:
                warn(f'cors.allowed_origin: no browser sends {origin!r}; did you mean "{sent}"?')
