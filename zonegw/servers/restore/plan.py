"""The plan of a restore: each server's recovery point, and what this zone lacks to build the server."""

from collections.abc import Iterable, Sequence
from functools import cache, partial
from itertools import groupby

from raftreg.model.server_disks import was_quiesced
from raftreg.service.human_values import listed
from zonegw.errors import ConfigError
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, Outcome
from zonegw.servers.log import working_on
from zonegw.servers.model.backups import Series, by_server
from zonegw.servers.model.topology import FloatingIp, Group, Network, Topology
from zonegw.servers.restore.access import AccessCheck
from zonegw.servers.restore.downloads import describe_space, peak_gib
from zonegw.servers.restore.existing_servers import select_unbuilt
from zonegw.servers.restore.matching import Matcher
from zonegw.servers.restore.networks.counterparts import Counterparts
from zonegw.servers.restore.networks.missing_resources import ResourcePlan, plan_missing_resources
from zonegw.servers.restore.newer_backups import NewerBackups, added_exposures
from zonegw.servers.restore.offers import Offers
from zonegw.servers.restore.options import RestoreOptions, unused_option_remarks
from zonegw.servers.restore.point_selection import (
    add_volumes,
    choose_point,
    newest_volume_backups,
    recovery_point,
    why_left_out,
)
from zonegw.servers.restore.quota import ProjectQuota, reserve
from zonegw.servers.restore.server_plan import EXISTS, LEFT_OUT, READY, ServerPlan, loss_notes
from zonegw.servers.restore.volume_plan import VolumeOffer, VolumePlacement

_NAMESAKES_SHOWN_MAX = 10


class Plan:
    """The plan of one restore or drill. The constructor only reads, and raises ConfigError and ServerError.

    With --create-networks, servers are planned as if the missing networks and groups existed. `is_prepared` means that
    the run has already tried to create them, so that any that are still missing stop their servers.
    """

    def __init__(self, cloud: Cloud, options: RestoreOptions, *, is_prepared: bool = False) -> None:
        self._cloud = cloud
        self._options = options
        self._is_prepared = is_prepared
        self._admin_projects = [cloud.project, *options.admin_projects]
        self._offers = Offers(cloud)
        self._access = AccessCheck(cloud)
        self._placement = VolumePlacement(cloud, options.availability_zone)
        self.is_alive = cache(cloud.gateway.is_alive)
        self.outcomes: list[Outcome] = []
        """The outcomes of all selected servers."""
        self.ready: list[ServerPlan] = []
        """The servers to build. They include servers that lack only quota, a host or a backend."""
        self.existing: list[ServerPlan] = []
        """The servers that are restored already, and are to get their floating IPs."""
        self.lacking: dict[str, tuple[Topology, ResourcePlan]] = {}
        """For each project: its topology including the planned resources, and the resources to create."""
        self.incomplete: list[Outcome] = []
        """The outcomes of servers whose volumes or vTPM state no backup holds, even if they are restored already."""
        self._check_options()
        all_series = by_server(cloud.gateway.list_backups(options.zone), self._admin_projects)
        self._descendants = _descendants(all_series)
        self.remarks = list(unused_option_remarks(options, all_series))
        """The remarks on the run as a whole."""
        by_project = _by_project(all_series)
        for project, selected in _by_project(self._select(all_series)).items():
            with working_on(project=project):
                self._plan_project(project, self._choose_points(selected, by_project[project]))
        self.remarks += sorted(self._placement.remarks)

    def add_dry_run_advice(self, parallel_gib: int) -> None:
        """Add remarks and notes on what the restore needs, but the plan could not check."""
        self.remarks += self._access.unchecked_remarks()
        sizes = {volume.old.id: volume.size_gib for plan in self.ready for volume in plan.volumes}
        if not sizes:
            return
        self.remarks += [
            f"not checked: with --parallel-gib {parallel_gib}, the restore needs "
            f"{describe_space(peak_gib(sizes.values(), parallel_gib))}, unless Cinder can clone the backups in Ceph. "
            "A download that outlasts a token also needs [service_user] in cinder.conf",
            "not checked: with image_volume_cache_enabled, Cinder keeps a copy of each restored volume in its internal "
            "project; the restore names these copies, and doesn't delete them",
        ]
        for plan in self.ready:
            if plan.volumes:
                largest_gib = max(volume.size_gib for volume in plan.volumes)
                plan.outcome.notes.append(
                    f"its largest volume needs over {largest_gib} GiB of Cinder's conversion space"
                )

    def _check_options(self) -> None:
        options = self._options
        if options.is_drill and options.zone == self._cloud.zone:
            raise ConfigError(
                f"a drill in {options.zone} itself would try no copy: log in to the zone that has the copies"
            )
        if zone := options.availability_zone:
            names = self._cloud.nova.list_availability_zones()
            if zone.partition(":")[0] not in names:  # Nova also takes ZONE:HOST
                raise ConfigError(f"Nova has no availability zone {zone!r:.80}: it has {listed(names) or 'none'}")

    # Servers and their recovery points.

    def _select(self, all_series: list[Series]) -> list[Series]:
        """Return the servers that the operator has selected by project, name or ID. Raises ConfigError."""
        cloud = self._cloud
        options = self._options
        if not all_series:
            raise ConfigError(f"{cloud.zone} knows no backup from a zone {options.zone!r:.80}: see `raftreg zone list`")
        candidates = [series for series in all_series if not options.projects or series.project in options.projects]
        if unknown := set(options.projects) - {series.project for series in candidates}:
            raise ConfigError(f"project {cloud.keystone.project_name(min(unknown))} has no backup from {options.zone}")
        named = [self._resolve_server(candidates, name) for name in options.servers]
        return [series for series in candidates if not named or series in named]

    def _resolve_server(self, candidates: list[Series], name: str) -> Series:
        """Return the only server with this ID or name. Raises ConfigError."""
        matches = [series for series in candidates if series.server == name]
        if not matches:
            matches = [series for series in candidates if series.name() == name]
        if not matches:
            raise ConfigError(f"no server {name!r:.80} has a backup from {self._options.zone}: --dry-run lists all")
        if len(matches) > 1:  # such as a deleted server, and its successor
            matches = [series for series in matches if not why_left_out(series, self._options)] or matches
        if len(matches) > 1:
            titles = [
                f"{series.server!r:.40} of {self._cloud.keystone.project_name(series.project)}"
                for series in matches[:_NAMESAKES_SHOWN_MAX]
            ]
            raise ConfigError(f"{name!r:.80} may be {listed(titles)}: give an ID, or --project")
        return matches[0]

    def _can_read(self, zone: str) -> bool:
        """Return whether the copies in `zone` count. A remote source zone's never do: a drill must work without it."""
        return zone == self._cloud.zone or (zone != self._options.zone and self.is_alive(zone))

    def _choose_points(self, selected: list[Series], whole_project: list[Series]) -> list[ServerPlan]:
        """Add an outcome for each selected server of a project, and return plans for those with a recovery point."""
        options = self._options
        newer_backups = NewerBackups(whole_project, options.at_s)
        volume_backups = cache(partial(newest_volume_backups, whole_project, options, self._can_read))
        plans = []
        for series in selected:
            outcome = Outcome(series.server, series.name() or "", self._cloud.keystone.project_name(series.project))
            self.outcomes.append(outcome)
            if successor := self._successor(series):
                outcome.end(LEFT_OUT, f"server {successor.server} has replaced it; name its ID to restore it anyway")
                continue
            plan = choose_point(series, options, self._can_read, outcome)
            if plan is None:
                continue
            outcome.age_s = max(0, int(self._cloud.now_s() - plan.backup.taken_s))
            outcome.quiesced = was_quiesced(plan.backup.properties, plan.backup.created_s)
            try:
                add_volumes(plan, volume_backups)
            except ServerError as error:
                outcome.end(FAILED, str(error))
                continue
            if plan.details and series.deleted_s() is None:  # a deleted server never had the later rules
                updated = newer_backups.update_details(plan.details, plan.details_s)
                plan.later_exposures = list(added_exposures(plan.details, updated))
                plan.details = updated
            if plan.lacks_data(options):
                self.incomplete.append(outcome)
            plans.append(plan)
        return plans

    def _successor(self, series: Series) -> Series | None:
        """Return the restorable descendant that has replaced this server, unless the operator named the server's ID."""
        options = self._options
        descendant = self._descendants.get((series.project, series.server))
        if descendant is None or series.server in options.servers:
            return None
        if not recovery_point(descendant, descendant.backups, options, self._can_read):
            return None
        first_backup_s = descendant.backups[-1].created_s
        return descendant if series.backups[0].created_s < first_backup_s <= options.until_s else None

    # What this zone offers them.

    def _plan_project(self, project: str, plans: list[ServerPlan]) -> None:
        """Compare one project's plans with this zone, and end their outcomes."""
        options = self._options
        pending = plans
        try:
            self._check_project(project, plans)
            if not options.is_drill:
                pending = select_unbuilt(self._cloud, plans, options)
                if options.floating_ips or options.create_networks:
                    pending += [plan for plan in plans if plan.outcome.result == EXISTS]
            if pending:
                self._match(project, pending)
        except ServerError as error:
            for plan in pending:
                plan.outcome.end(FAILED, str(error))
        self.ready += [plan for plan in pending if plan.outcome.result == READY]

    def _check_project(self, project: str, plans: list[ServerPlan]) -> None:
        """Raise ServerError if the project is missing or disabled, with the name that its backups record."""
        try:
            self._cloud.keystone.check_usable(project)
        except ServerError as error:
            if name := next((plan.description.project for plan in plans if plan.description), None):
                raise ServerError(f"{error}; its name was {name!r:.80}") from None
            raise

    def _match(self, project: str, plans: list[ServerPlan]) -> None:
        """Choose each server's flavor, ports, groups and volume types, and decide whether it can be built."""
        options = self._options
        offer = self._offers.read(project)
        quota = ProjectQuota(self._cloud, project, offer.key_pairs)
        volumes = VolumeOffer(self._cloud, project)
        # If two servers had the same address, the server with the newer backup gets it.
        plans = sorted(plans, key=lambda plan: -plan.backup.created_us)
        missing = self._plan_networks(project, plans, offer.topology, quota) if options.create_networks else {}
        networks = [network for plan in plans if plan.description for network in plan.description.networks]
        addresses = [address for network in networks for address in network.addresses]
        matcher = Matcher(offer, options.names, self._admin_projects, addresses)
        for plan in plans:
            plan.match_with(matcher, options)
            plan.match.missing += missing.get(plan.series.server, ())
            plan.match.exposures += plan.later_exposures
            plan.outcome.floating_ips = [
                {"old": old.floating_ip_address, "new": None} for old, _ in plan.match.wiring.floating
            ]
            if plan.original:
                plan.match.missing += volumes.match(plan.volumes, options.names.volume_types)
                self._refuse_beside_original(plan)
            elif plan.outcome.result != EXISTS:
                self._decide_readiness(plan, quota, volumes)
            elif options.floating_ips and plan.details and plan.details.topology().all(FloatingIp):
                self._decide_floating_ips(plan)

    def _plan_networks(
        self, project: str, plans: list[ServerPlan], target: Topology, quota: ProjectQuota
    ) -> dict[str, list[str]]:
        """Plan the networks and groups to create in the project. Return what will still be missing, by server ID."""
        parts = [(plan.series.server, plan.details, plan.details.used()) for plan in plans if plan.details]
        if parts and not self._options.servers:  # the newest backup also supplies the resources that no server uses
            _, newest, _ = parts[0]
            parts.insert(0, ("", newest, newest.topology()))
        total = ResourcePlan()
        missing: dict[str, list[str]] = {}
        exceeded: list[str] = []
        for server_id, details, part in parts:
            topology = Topology(target) if self._is_prepared else target
            needed = plan_missing_resources(
                part, Counterparts(details.topology(), topology, self._options.names.by_kind(), self._admin_projects)
            )
            if self._is_prepared:  # the matcher names missing networks and groups
                needed.missing += [new.title for new in needed.resources if not isinstance(new, Network | Group)]
            else:
                exceeded += quota.reserve_resources(needed.resources)
            missing[server_id] = list(needed.missing)
            if details.ports or details.server_group:
                missing[server_id] += exceeded
            total.resources += [new for new in needed.resources if new not in total.resources]
            total.missing += needed.missing + exceeded
        self.lacking[project] = target, total
        return missing

    # The result for each server.

    def _decide_readiness(self, plan: ServerPlan, quota: ProjectQuota, volumes: VolumeOffer) -> None:
        """End the outcome of a server to build as READY or FAILED.

        A server that lacks only quota, a host or a backend is READY with a reason: a dry run fails it, and a real run
        lets the services decide.
        """
        options = self._options
        outcome = plan.outcome
        match = plan.match
        losses = loss_notes(plan.description, plan.details) if plan.description else ()
        outcome.notes += dict.fromkeys([*losses, *match.notes])
        outcome.flavor = match.flavor.name if match.flavor else None
        outcome.networks = match.labels
        if options.is_drill and match.flavor:
            outcome.notes += [f"a restore would miss: {missing}" for missing in dict.fromkeys(match.missing)]
            match.missing = []
        missing_in_cinder = volumes.match(plan.volumes, options.names.volume_types)
        match.missing += missing_in_cinder
        match.missing += self._access.missing_access(plan, with_ports=not options.is_drill)
        shortages = [] if options.is_drill else quota.reserve_server(plan)
        if not self._offers.working_hosts:
            shortages.append("a compute host that is up and enabled")
        if plan.volumes and not missing_in_cinder:
            shortages += self._placement.place(plan.volumes)
            if not options.is_drill:
                shortages += reserve(volumes.free_quota, volumes.count_quota(plan.volumes))
        obstacles = self._report_obstacles(plan, match.missing + shortages)
        is_refused = match.missing or (match.exposures and not options.allows_exposure)
        outcome.end(FAILED if is_refused else READY, obstacles)

    def _refuse_beside_original(self, plan: ServerPlan) -> None:
        """Fail a server whose original still exists, and name the obstacles to fix before the original is deleted."""
        advice = "delete that server and repeat the command, or keep it instead"
        if obstacles := self._report_obstacles(plan, plan.match.missing):
            advice = f"before you delete it, see to this: {obstacles}"
        plan.outcome.floating_ips = []
        problem = f"its original {plan.original} still exists here, without the data from {self._options.zone}"
        plan.outcome.end(FAILED, f"{problem}: {advice}")

    def _decide_floating_ips(self, plan: ServerPlan) -> None:
        """Add a restored server to `existing` if it can get its floating IPs, and fail it otherwise."""
        missing = list(plan.match.wiring.missing)
        if not all(port.device for port in plan.new_ports):
            missing.append("one of its restored ports")
        if obstacles := self._report_obstacles(plan, missing):
            plan.outcome.end(FAILED, f"it is there already, but gets no floating IP: {obstacles}")
        else:
            self.existing.append(plan)

    def _report_obstacles(self, plan: ServerPlan, missing: Sequence[str]) -> str:
        """Return the reasons against the server, and record its exposures. Accepted exposures become a note."""
        outcome = plan.outcome
        reasons = [f"missing: {'; '.join(dict.fromkeys(missing))}"] if missing else []
        outcome.exposures = list(dict.fromkeys(plan.match.exposures))
        if outcome.exposures:
            warning = f"more exposed than before: {'; '.join(outcome.exposures)}"
            if self._options.allows_exposure:
                outcome.notes.append(warning)
            else:
                reasons.append(warning)
        return "; ".join(reasons)


def _by_project(sorted_series: Iterable[Series]) -> dict[str, list[Series]]:
    return {project: list(group) for project, group in groupby(sorted_series, lambda series: series.project)}


def _descendants(all_series: Iterable[Series]) -> dict[tuple[str, str], Series]:
    """Return the servers that came from a restore, by the project and ID of each of their ancestors."""
    descendants = {}
    for series in all_series:
        if description := series.description():
            for ancestor in description.ancestors:
                descendants[series.project, ancestor] = series
    return descendants
