"""The plan of a restore: each server's recovery point, and what this zone lacks to build the server."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import groupby

from raftreg.service.human_values import listed
from zonegw.errors import ConfigError
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Outcome, VolumeOutcome
from zonegw.servers.log import working_on
from zonegw.servers.model.backups import Backup, Series, by_server
from zonegw.servers.model.lineage import Lineage
from zonegw.servers.model.topology import FloatingIp, Group, Network, Topology
from zonegw.servers.restore.access import AccessCheck
from zonegw.servers.restore.copies import turn_into_copy
from zonegw.servers.restore.downloads import describe_space, peak_gib
from zonegw.servers.restore.existing_servers import describe_losses, select_unbuilt
from zonegw.servers.restore.lookup import find_server_history, only_match, without_replaced
from zonegw.servers.restore.matching import Matcher
from zonegw.servers.restore.networks.counterparts import Counterparts
from zonegw.servers.restore.networks.missing_resources import ResourcePlan, plan_missing_resources
from zonegw.servers.restore.offers import Offers
from zonegw.servers.restore.options import RestoreOptions, unused_option_remarks
from zonegw.servers.restore.point_names import check_time, resolve_point
from zonegw.servers.restore.point_selection import (
    readable_zones,
    why_left_out,
)
from zonegw.servers.restore.project_points import ProjectPoints
from zonegw.servers.restore.quota import ProjectQuota, reserve
from zonegw.servers.restore.server_plan import EXISTS, READY, ServerPlan, loss_notes, refusal_notes
from zonegw.servers.restore.unattached_volumes import UnattachedPlan, name_remaining, plan_remaining
from zonegw.servers.restore.volume_plan import VolumeOffer, VolumePlacement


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
        self._can_read = readable_zones(cloud.zone, options.zone, self.is_alive)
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
        self.volumes: list[UnattachedPlan] = []
        """The volumes to restore without a server."""
        self.remarks: list[str] = []
        """The remarks on the run as a whole."""
        self.listed: list[Backup] = []
        """All backups of the selected projects."""
        self._check_options()
        if options.is_beside:
            self._plan_copy()
        else:
            self._plan_zone()
        self.remarks += sorted(self._placement.remarks)

    def add_dry_run_advice(self, parallel_gib: int) -> None:
        """Add remarks and notes on what the restore needs, but the plan could not check."""
        self.remarks += self._access.unchecked_remarks()
        sizes = {volume.old.id: volume.size_gib for plan in self.ready for volume in plan.volumes}
        sizes |= {plan.volume.old.id: plan.volume.size_gib for plan in self.volumes}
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
        candidates = [series for series in all_series if options.has_project(series.project)]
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
        if all(series.is_volume for series in matches):
            raise ConfigError(f"{name!r:.80} is a volume: use `zonegw server restore-volume`")
        return only_match(
            self._cloud, name, [(series.server, series.project, series) for series in without_replaced(matches)]
        )

    def _plan_zone(self) -> None:
        options = self._options
        own, related = self._cloud.gateway.list_with_relatives(options.zone)
        all_series = by_server(own, self._admin_projects)
        self.remarks += unused_option_remarks(options, all_series)
        by_project = _by_project(all_series)
        relatives = _by_project(by_server(related, self._admin_projects))
        for project, selected in _by_project(self._select(all_series)).items():
            with working_on(project=project):
                absent = self._absent_here(project, relatives.get(project, []))
                project_series = [*by_project[project], *relatives.get(project, [])]
                self.listed += [backup for series in project_series for backup in series.backups]
                if options.point:  # only one server is selected
                    history = Lineage(project, project_series).history(selected[0].server)
                    options = self._options = resolve_point(options, history.backups)
                points = ProjectPoints(by_project[project], absent, options, self._can_read)
                points.choose(selected, self._cloud.keystone.project_name(project))
                self.outcomes += points.outcomes
                volumes = VolumeOffer(self._cloud, project)
                self._plan_project(project, points.plans, volumes)
                if options.servers:
                    name_remaining(points, volumes, options)
                elif not options.is_drill and project not in options.excluded_projects:
                    self._plan_remaining(project, points, volumes)
                self.incomplete += [plan.outcome for plan in points.plans if plan.lacks_data(options)]

    def _absent_here(self, project: str, relatives: list[Series]) -> list[Series]:
        """Leave out the relatives that exist in this zone, so that a repeated restore keeps its first choices."""
        with suppress(Refused):  # the check of the project's servers reports it
            existing = {server.id for server in self._cloud.nova.list_servers(tenant_id=project)} if relatives else ()
            return [series for series in relatives if series.server not in existing]
        return relatives

    def _plan_copy(self) -> None:
        history, project_series = find_server_history(self._cloud, self._options)
        self.listed = [backup for series in project_series for backup in series.backups]
        outcome = Outcome(history.server, history.name() or "", self._cloud.keystone.project_name(history.project))
        self.outcomes.append(outcome)
        try:
            options = resolve_point(replace(self._options, servers=[history.server]), history.backups)
            if options.at_s is not None:
                deleted = self._cloud.gateway.list_deleted_points(history.project, history.server)
                check_time(options.at_s, history.backups, deleted, is_strict=False)
        except ServerError as error:
            outcome.end(FAILED, str(error))
            return
        self.remarks += unused_option_remarks(options, project_series)
        if plan := ProjectPoints(project_series, [], options, self._can_read).plan_server(history, outcome):
            turn_into_copy(plan, options)
            for server in self._cloud.nova.list_servers(tenant_id=plan.project):
                if server.name == plan.copy_name and plan.tag not in server.tags:
                    raise ConfigError(f"server {server.id} already has the name {server.name!r}: give another --name")
            self._plan_project(plan.project, [plan], VolumeOffer(self._cloud, plan.project))
            outcome.notes.append(f"its copy's name is {plan.copy_name!r}")
            if outcome.result == EXISTS and (options.network or options.flavor):
                outcome.notes.append("--network and --flavor don't change an existing copy: give another --name")
            if plan.misses_volume:
                self.incomplete.append(outcome)

    def _plan_remaining(self, project: str, points: ProjectPoints, offer: VolumeOffer) -> None:
        """Add an outcome for each volume that no server's plan has, and a plan if it is to be restored."""
        for history in points.remaining_volumes():
            outcome = VolumeOutcome(history.volume.id, history.volume.label, self._cloud.keystone.project_name(project))
            self.outcomes.append(outcome)
            if failed := points.failed_server_of(history):  # a later restore of that server would create it again
                outcome.end(SKIPPED, f"its server {failed.server} has failed; see `zonegw server restore-volume`")
            elif volume := plan_remaining(history, self._options, self._can_read, outcome):
                plan = UnattachedPlan(project, volume, outcome)
                try:
                    plan.check(self._cloud, offer, self._placement, self._options)
                except ServerError as error:
                    outcome.end(FAILED, str(error))
                if outcome.result == READY:
                    self.volumes.append(plan)

    # What this zone offers them.

    def _plan_project(self, project: str, plans: list[ServerPlan], volumes: VolumeOffer) -> None:
        """Compare one project's plans with this zone, and end their outcomes."""
        options = self._options
        pending = plans
        for plan in plans:
            plan.outcome.age_s = max(0, int(self._cloud.now_s() - plan.backup.taken_s))
        try:
            self._check_project(project, plans)
            if not options.is_drill:
                pending = select_unbuilt(self._cloud, plans, options)
                if options.floating_ips or options.create_networks:
                    pending += [plan for plan in plans if plan.outcome.result == EXISTS]
            if pending:
                self._match(project, pending, volumes)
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

    def _match(self, project: str, plans: list[ServerPlan], volumes: VolumeOffer) -> None:
        """Choose each server's flavor, ports, groups and volume types, and decide whether it can be built."""
        options = self._options
        offer = self._offers.read(project)
        quota = ProjectQuota(self._cloud, project, offer.key_pairs)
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
                self._refuse_beside_original(plan, quota, volumes)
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
        omissions = [note for volume in plan.volumes for note in volume.old.omission_notes()]
        outcome.notes += dict.fromkeys([*refusal_notes(plan.backup), *losses, *omissions, *match.notes])
        outcome.flavor = match.flavor.name if match.flavor else None
        outcome.networks = match.labels
        if options.is_drill and match.flavor:
            outcome.notes += [f"a restore would miss: {missing}" for missing in dict.fromkeys(match.missing)]
            match.missing = []
        missing_in_cinder = volumes.match(plan.volumes, options.names.volume_types)
        match.missing += missing_in_cinder
        match.missing += self._access.missing_access(plan, with_ports=not options.is_drill)
        shortages = [] if options.is_drill else quota.reserve_server(plan) + match.wiring.probably_missing
        if not self._offers.working_hosts:
            shortages.append("a compute host that is up and enabled")
        if plan.volumes and not missing_in_cinder:
            shortages += self._placement.place(plan.volumes)
            if not options.is_drill:
                outcome.notes += volumes.notes_on_existing(plan.volumes)
                match.missing += volumes.split_volumes(plan.volumes, plan.original)
                shortages += reserve(volumes.free_quota, volumes.count_quota(plan.volumes))
        obstacles = self._report_obstacles(plan, match.missing + shortages)
        is_refused = match.missing or (match.exposures and not options.allows_exposure)
        outcome.end(FAILED if is_refused else READY, obstacles)

    def _refuse_beside_original(self, plan: ServerPlan, quota: ProjectQuota, volumes: VolumeOffer) -> None:
        """Fail a server that an existing one stands in the way of. Advise a delete only if nothing else is missing."""
        original = self._cloud.nova.find_server(plan.original or "")
        if original is None:
            plan.outcome.end(FAILED, f"server {plan.original} was deleted meanwhile: repeat the command")
            return
        quota.credit(original.flavor)
        if plan.volumes and original.volumes:
            with suppress(Refused):  # the check of the volumes reports it
                volumes.credit([volume.id for volume in original.volumes if volume.delete_on_termination])
        self._decide_readiness(plan, quota, volumes)
        losses = f"Deleting that server would destroy {describe_losses(original)}"
        if obstacles := plan.outcome.reason:
            advice = f"Keep it, because a restore in its place would fail: {obstacles}"
        else:
            advice = "If you accept that and the notes, delete it and repeat the command, or keep it instead"
        plan.outcome.floating_ips = []
        plan.outcome.end(FAILED, f"{plan.conflict}. {losses}. {advice}")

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
