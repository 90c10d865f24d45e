"""Runs the gateway's background requests to Keystone, and reports problems with authentication in the status."""

from raftreg.service.limit_use import Limit
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.database.subsystem import Database
from zonegw.identity.authenticator import Authenticator, KeystoneTokens
from zonegw.identity.copy_owners import CopyOwners
from zonegw.identity.revoked_tokens import RevokedTokens
from zonegw.identity.unified_limits import UnifiedLimits
from zonegw.subsystem import Subsystem


class Identities(Subsystem):
    def __init__(self, db: Database, authenticator: Authenticator, tokens: KeystoneTokens | None) -> None:
        config = db.config
        keystone = tokens.keystone if tokens else None
        self._db = db
        self._authenticator = authenticator
        self._keystone = keystone
        service_type = config.auth.keystone.service_type if config.auth.keystone else ""
        self.unified_limits = UnifiedLimits(config.quotas, keystone, service_type, db.store, config.projects)
        self.revoked_tokens = RevokedTokens(db.store)
        self.copy_owners = CopyOwners(db, keystone)

    def workers(self) -> Workers:
        db = self._db
        workers = {"login to Keystone": self._keystone.worker()} if self._keystone else {}
        if self.copy_owners.is_on and db.store.is_writable:
            workers["check of owners"] = self.copy_owners.worker()
        if db.config.quotas.keystone:
            workers |= db.at_leader({"refresh of unified limits": self.unified_limits.worker()})
        return workers

    def problems(self) -> list[Problem]:
        return [*self._authenticator.problems, self.unified_limits.problem, self.copy_owners.problem]

    def limits(self) -> list[Limit]:
        return [*self._authenticator.limits]
