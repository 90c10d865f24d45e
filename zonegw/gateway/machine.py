"""The parts of a gateway that belong to its machine and live as long as its process: files, cache, logins, metrics.

The parts that work on the zone's database are in `role`. In a group, those are rebuilt whenever the gateway's role
changes.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.renewed import WithRenewal
from raftreg.listeners.metrics import AtScrape
from raftreg.service.known_time import known_time
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs.cache.fetch import Siblings
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.remote.journal import Journals
from zonegw.blobs.steps import SendStep
from zonegw.blobs.stores import OwnStores
from zonegw.blobs.subsystem import MachineBlobs
from zonegw.config.gateway import Config, WitnessConfig
from zonegw.config.images_tls import CertificateFile, ReloadingContext
from zonegw.config.key_manager import KeyManagerConfig
from zonegw.copies.copier import RunningCopies
from zonegw.copies.orders import RunningOrders
from zonegw.database import schema
from zonegw.database.local_store import LocalStore
from zonegw.database.store import Txn
from zonegw.database.zone_directory import known_zones
from zonegw.errors import ConfigError
from zonegw.gateway.expiries import Expiries
from zonegw.identity.authenticator import Authenticator, KeystoneTokens
from zonegw.identity.revoked_tokens import is_revoked
from zonegw.identity.seen_tokens import SeenTokens, TokenStore
from zonegw.key_manager.barbican import Barbican
from zonegw.key_manager.signatures import load_cursive
from zonegw.metrics import GatewayMetrics
from zonegw.migrations import row_checksums, undeleted
from zonegw.notifications.reports import Reports
from zonegw.subsystem import Subsystem

logger = logging.getLogger(__name__)


def wall_clock_us() -> int:
    """Return the date in microseconds since 1970: the wall clock's, unless that is known to be behind."""
    return known_time.now_us()


def open_store(config: Config | WitnessConfig, *, sync: bool = True) -> LocalStore:
    """Open this machine's local LMDB database. Raises ConfigError.

    Call this before building any other part, because it locks the data directory against a second process.
    """
    # A peer's first rows must stay readable for release 0.6.0: a witness never learns the feature level.
    is_single = config.group is None
    directory = config.data_dir / "store"
    store = LocalStore(directory, config.limits, sync=sync, convert=undeleted.convert, checksums=is_single)
    if is_single and store.read().get(schema.IN_GROUP) is not None:
        store.close()
        raise ConfigError(
            f"{config.data_dir} belongs to a group of gateways, and the configuration has no [group]: restore that "
            "table. On its own this gateway would end the group's session with the registry"
        )
    return store


def _barbican(config: Config, tokens: KeystoneTokens | None) -> Barbican | None:
    """Return the client of the zone's Barbican, or None without Keystone. Raises ConfigError.

    Without [key_manager], the client looks for Barbican in the service catalogue when a signed image arrives.
    """
    if config.auth.keystone is None or tokens is None:
        return None
    if config.key_manager is None:
        return Barbican(KeyManagerConfig(ca_file=config.auth.keystone.ca_file), tokens.keystone)
    load_cursive()
    return Barbican(config.key_manager, tokens.keystone)


class Machine(Subsystem):
    """The parts of a gateway that outlive role changes: local database, data stores, cache, authentication and metrics.

    The defaults suit a single gateway, whose local `store` is also the zone's database. A gateway of a group passes a
    view of the replicated database (`zone_rows`), replicated data stores (`own_stores`), the shared token cache
    (`seen`), the other gateways' data caches (`siblings`), its own `name` in the group, and the function that sends
    steps to the leader (`ask`).
    """

    def __init__(
        self,
        config: Config,
        store: LocalStore,
        *,
        now_us: Callable[[], int] = wall_clock_us,
        clock: Callable[[], float] = time.monotonic,
        zone_rows: Callable[[], Txn] | None = None,
        own_stores: OwnStores | None = None,
        seen: TokenStore | None = None,
        siblings: Siblings | None = None,
        name: str = "",
        ask: SendStep | None = None,
    ) -> None:
        limits = config.limits
        rows = zone_rows or store.committed
        self.store = store
        self.ask = ask
        self.zone_rows = rows
        self.metrics = GatewayMetrics()
        self.reports = Reports(config.notifications, config.projects, now_us) if config.notifications else None
        self.holder = CertificateHolder(WithRenewal(config.tls, config.data_dir)) if config.tls else None

        keystone = config.auth.keystone
        seen = seen or SeenTokens(store, limits.tokens_max)
        self.keystone_tokens = KeystoneTokens(keystone, seen, limits, now_us=now_us, clock=clock) if keystone else None
        self.authenticator = Authenticator(
            config.auth, self.keystone_tokens, lambda token_id: is_revoked(rows(), token_id)
        )
        self.barbican = _barbican(config, self.keystone_tokens)
        self.images_tls = ReloadingContext(config.tls_cert, config.tls_key) if config.tls_cert else None
        proxy_cert = CertificateFile("images.proxy_cert", config.proxy_cert) if config.proxy_cert else None
        self.expiries = Expiries(self.holder, self.images_tls, proxy_cert, self.authenticator)

        client = InterzoneClient(lambda zone: known_zones(rows()).get(zone, []), self.holder, limits)
        self.blobs = MachineBlobs(config, store, rows, own_stores or OwnStores(config), client, siblings, name, now_us)
        self.copying = RunningCopies(self.blobs.link, Journals(config.data_dir / "copies", limits))
        self.orders = RunningOrders(limits.fetch_outage_max_s)
        self.traffic = client.traffic
        self.metrics.registry.register(AtScrape(self.traffic.metrics))
        self.blobs.cache.on_fetch(self.metrics.count_fetch)

    def workers(self) -> Workers:
        """Return the workers that look after the local database. They run in each role."""
        store = self.store
        scrub = store.scrub.worker()
        return {
            "database scrub": replace(scrub, step=partial(store.writer, scrub.step)),
            "database format": row_checksums.worker(store, self.zone_rows),
        }

    def problems(self) -> list[Problem]:
        return [Problem("database", logger, self.store.scrub.describe_problems, level=logging.ERROR)]

    async def close(self) -> None:
        """Close the network clients, the data stores and finally the database. All background tasks must have ended."""
        await self.blobs.close()
        if self.barbican is not None:
            await self.barbican.close()
        if self.keystone_tokens is not None:
            await self.keystone_tokens.close()
        self.store.close()
