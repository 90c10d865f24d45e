"""Fetches what `raftreg gateway add` has left with the registry for a new gateway (`raftreg.offline.joining`)."""

import asyncio
from pathlib import Path

from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.offline.joining import GatewayInvitation as GatewayInvitation


def fetch_invitation(token: str, directory: Path | None = None) -> GatewayInvitation:
    """Afterwards the token works only for `directory`. Raises RuntimeError with the reason and the remedy."""
    try:
        return asyncio.run(joining.fetch(token, GatewayInvitation, "raftreg gateway add", directory))
    except InitError as error:
        raise RuntimeError(str(error)) from None
