"""An HTTP client that checks the registry's responses against its OpenAPI document."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftreg.api import openapi
from raftreg.protocol import wire
from tests.harness.openapi_document import Document
from tests.harness.registry import Answer, Http

OPENAPI = Document(openapi.document())
DOCUMENT = OPENAPI.raw
operations = OPENAPI.operations
resolved = OPENAPI.resolved
parameters = OPENAPI.parameters
check = OPENAPI.check


class CheckedHttp:
    """Sends requests to a peer, and checks the responses against the OpenAPI document.

    `seen` collects the method, path template and status of each documented response.
    """

    def __init__(self, http: Http, directory: Path) -> None:
        self.http = http
        self.directory = directory
        self.seen: set[tuple[str, str, str]] = set()

    async def __call__(
        self, method: str, path: str, body: Any = None, *, accept: str = wire.JSON, **more: Any
    ) -> Answer:
        headers = {"Accept": accept, **more.pop("headers", {})}
        answer = await self.http(method, path, body, headers=headers, **more)
        full = path if path.startswith("/") else f"{wire.PREFIX}/{path}"
        template = self._template(full.partition("?")[0])
        operation = operations().get((method, template or ""))
        if operation is None:
            response = DOCUMENT["components"]["responses"]["MethodNotAllowed" if template else "NotFound"]
        else:
            response = resolved(operation["responses"][str(answer.status)])
            self.seen.add((method, template or "", str(answer.status)))
            if body is not None and answer.status < 400:
                check(body, operation["requestBody"]["content"][wire.JSON]["schema"])
                names = {part.partition("=")[0] for part in full.partition("?")[2].split("&") if part}
                assert names <= set(parameters(method, template or "")), full
        self._check(answer, response)
        return answer

    def _check(self, answer: Answer, response: dict[str, Any]) -> None:
        check_headers(answer.headers, response)
        kind = answer.headers["Content-Type"].partition(";")[0]
        if kind.startswith("text/"):
            assert kind in response["content"]
            return
        # Bytes of msgpack are hexadecimal text in JSON, which is what the schemas describe.
        check(wire.from_json(wire.to_json(answer.body)), response["content"][kind]["schema"])

    @staticmethod
    def _template(path: str) -> str | None:
        """Return the document's path template that matches `path`, or None."""
        for template in DOCUMENT["paths"]:
            if re.fullmatch(re.sub(r"\\\{\w+\\\}", "[^/]+", re.escape(template)), path):
                return str(template)
        return None


def check_headers(given: Mapping[str, str], response: dict[str, Any]) -> None:
    """Assert that the headers include those that the documented response requires, and match their schemas."""
    for name, header in response.get("headers", {}).items():
        described = resolved(header)
        assert name in given or not described.get("required"), name
        if name in given:
            numeric = resolved(described["schema"])["type"] in ("integer", "number")
            check(json.loads(given[name]) if numeric else given[name], described["schema"])
