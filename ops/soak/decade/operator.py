"""The operator's part of the decade: gateways, zones and certificates come and go."""

from ops.soak.decade.cloud import HOME, Cloud
from raftreg.credentials.certificates import load_authority
from raftreg.credentials.revocations import Revocation
from raftreg.offline import init

_EDGE = "edge"


class Operator:
    """Replaces a small zone's gateway in each round, and retires a zone in each year. A refusal raises RegistryError.

    The certificates of the registry and of the lasting gateways must renew themselves.
    """

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._serial = 0

    async def run_round(self) -> None:
        """Replace the edge's gateway by one with a new name, and let a new program allocate image numbers."""
        self._serial += 1
        if _EDGE in self._cloud.gateways:
            await self._decommission(_EDGE)
        await self._cloud.start_gateway(_EDGE, f"{_EDGE}-{self._serial:03}")
        program = f"program-{self._serial:03}"
        init.add_certificates(self._cloud.authority, {}, [program])
        async with self._cloud.registry(program) as registry:
            await registry.allocate_ids(key=program)
        await self._cloud.wait_until_synchronized()

    async def run_year(self, year: int) -> None:
        """Renew the operator's certificate, add a zone, and retire it again."""
        init.add_certificates(self._cloud.authority, {}, [], operator=True, replace=True)
        zone = f"site-{year:02}"
        await self._cloud.start_gateway(zone, f"{zone}-1")
        await self._cloud.wait_until_synchronized()
        await self._decommission(zone)
        async with self._cloud.registry() as registry:
            while (await registry.retire_zone(zone, HOME, force=True))["retired"]["next_number"] is not None:
                pass

    async def _decommission(self, zone: str) -> None:
        """Remove the zone's gateway, and revoke its certificate."""
        name = self._cloud.gateways[zone].config.gateway
        await self._cloud.remove_gateway(zone)
        async with self._cloud.registry() as registry:
            await registry.revoke(Revocation.make(load_authority(self._cloud.authority), "gateway", name))
