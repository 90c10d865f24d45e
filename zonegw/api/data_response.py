"""Responses with image data from any source."""

from aiohttp import web

from zonegw.api.file_response import send_file, send_stream
from zonegw.blobs.data import Data
from zonegw.config.limits import Limits


async def send_data(
    request: web.Request, data: Data, limits: Limits, headers: dict[str, str] | None = None
) -> web.StreamResponse:
    """Respond with the data, or with the range that is asked for."""
    headers = headers or {"Content-Type": "application/octet-stream"}
    if data.file is not None:
        return await send_file(request, data.file, headers, limits)
    return await send_stream(request, data.size, headers, data.read, limits)
