"""The adapter for Barbican."""

from urllib.parse import quote

from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.client import Client, ignoring

BARBICAN = Service("Barbican", "key-manager")


class Barbican:
    """The keys of encrypted volumes. `exists` is whether the service catalogue has Barbican."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.exists = bool(client.url)

    def check_readable(self, key_id: str, token: Token) -> None:
        """Raise Refused unless the token may read the key. The key itself is not transferred."""
        # Barbican checks its policy first, and then refuses to convert a binary key to JSON.
        with ignoring(406):
            self._client.get(f"v1/secrets/{quote(key_id, safe='')}/payload", token=token)
