"""HTTP responses that send image data."""

from aiohttp import web

from zonegw.api.file_response import send_stream
from zonegw.blobs.data import Data
from zonegw.config.limits import Limits


async def send_data(
    request: web.Request, data: Data, limits: Limits, headers: dict[str, str] | None = None
) -> web.StreamResponse:
    """Respond with the image data, or with the requested byte range of them."""
    headers = headers or {"Content-Type": "application/octet-stream"}
    return await send_stream(request, data.size, headers, data.read, limits)
