"""Conversion of exceptions into error responses of the Images API."""

import html
import logging
import re
from contextlib import suppress

import orjson
from aiohttp import web

from raftreg.listeners.request_log import note, request_id
from raftreg.listeners.time_slices import WaitedTooLong
from zonegw.errors import BadRequest, BodyTooLarge, GatewayError, RangeUnsatisfiable, Unauthenticated, Unavailable

logger = logging.getLogger(__name__)


def error_response(request: web.Request, error: Exception) -> web.Response:
    """Return the HTTP response for an error that a request's admission or handler has raised. An unexpected error is
    logged and becomes a 500.
    """
    if isinstance(error, WaitedTooLong):
        return _refusal(request, Unavailable(error.text or error.reason, retry_after_s=1))
    if isinstance(error, web.HTTPException):
        return _from_aiohttp(request, error)
    if isinstance(error, TimeoutError):
        return _refusal(request, Unavailable("the request took too long"))
    if isinstance(error, GatewayError):
        return _refusal(request, error)
    if isinstance(error, web.RequestPayloadError):
        response = _refusal(request, BadRequest("the body can't be decoded: check its Transfer-Encoding"))
        response.force_close()  # the rest of the body would be read as the next request
        return response
    if isinstance(error, RecursionError):
        return _refusal(request, BadRequest("the body is nested too deeply"))
    logger.error("%s %s failed (%s)", request.method, request.path, request_id(request), exc_info=error)
    note(request, reason=f"{type(error).__name__}: {error}")
    return _text_response(request, 500, "The gateway failed to process the request; its log has the reason.")


def _refusal(request: web.Request, error: GatewayError) -> web.Response:
    note(request, code=error.code, reason=str(error))
    headers = {}
    if error.retry_after_s is not None:
        headers["Retry-After"] = str(error.retry_after_s)
    if isinstance(error, RangeUnsatisfiable):
        headers["Content-Range"] = f"bytes */{error.size}"
    if isinstance(error, Unauthenticated):
        headers["WWW-Authenticate"] = error.challenge
    return _text_response(request, error.http_status, error.message, headers, error.code)


def _from_aiohttp(request: web.Request, error: web.HTTPException) -> web.Response:
    """Convert one of aiohttp's own errors, such as an unknown path, a wrong method or an oversized body, into a
    response in Glance's format.
    """
    if error.status == 413:
        return _refusal(request, BodyTooLarge("the body is larger than this operation accepts"))
    headers = {name: error.headers[name] for name in ("Allow", "Location") if name in error.headers}
    if error.status == 405 and request.method == "OPTIONS":
        return web.Response(status=200, headers=headers)
    note(request, reason=error.reason)
    return _text_response(request, error.status, error.text or error.reason, headers)


def extract_error_message(body: bytes) -> str:
    """Extract the message from the HTML or JSON body of a gateway's error response. Any other body is returned whole,
    as text.
    """
    text = body.decode(errors="replace")
    if match := re.search(r"</h1>\n  (.*)<br /><br />", text, re.DOTALL):
        return html.unescape(match[1])
    with suppress(orjson.JSONDecodeError, KeyError, TypeError):
        return str(orjson.loads(text)["message"])
    return text


def _text_response(
    request: web.Request, status: int, message: str, headers: dict[str, str] | None = None, code: str = "error"
) -> web.Response:
    """Return an error response in Glance's format, which OpenStack clients parse: JSON if the Accept header names it,
    otherwise HTML.
    """
    reason = web.Response(status=status).reason or ""
    if "application/json" in request.headers.get("Accept", ""):
        body = orjson.dumps({"code": f"{status} {reason}", "title": reason, "message": message, "error": code})
        return web.Response(status=status, body=body, content_type="application/json", headers=headers)
    title = f"{status} {reason}"
    text = (
        f"<html>\n <head>\n  <title>{title}</title>\n </head>\n <body>\n  <h1>{title}</h1>\n"
        f"  {html.escape(message, quote=False)}<br /><br />\n\n\n </body>\n</html>"
    )
    return web.Response(status=status, text=text, content_type="text/html", charset="UTF-8", headers=headers)
