"""An index of the servers that depend on another server's backups, because those contain a volume that both share."""

from raftreg.state.encoding.tables import SERVERS
from raftreg.state.servers.links import Links

_INDEX = Links(SERVERS + b"x", SERVERS + b"y")

holders = _INDEX.targets
"""Return the keys of the servers whose backups contain shared volumes of the server `key`."""
dependents = _INDEX.sources
set_holders = _INDEX.set_targets
check_rows = _INDEX.check_rows
