"""`--create-networks`: creates the networks, routers and groups that the projects of a plan lack in this zone."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.jobs import FAILED
from zonegw.servers.log import working_on
from zonegw.servers.restore.networks.creation import Creator
from zonegw.servers.restore.plan import Plan

CREATED = "created"
TO_CREATE = "to create"


@dataclass(frozen=True)
class Creation:
    """One resource's line in the report. `result` is CREATED, TO_CREATE or FAILED."""

    project: str
    resource: str
    result: str
    reason: str = ""


_Creations = dict[tuple[str, str], Creation]
"""Lines of the report, by the project's ID and the resource's identity."""


def preview_resources(cloud: Cloud, plan: Plan) -> list[Creation]:
    """Return the report of a dry run: the resources to create, and then those that the operator must supply."""
    to_create = [
        Creation(cloud.keystone.project_name(project), resource.title, TO_CREATE)
        for project, (_, lacking) in plan.lacking.items()
        for resource in lacking.resources
    ]
    return to_create + _report_missing(cloud, plan)


def create_resources(cloud: Cloud, plan: Plan, plan_again: Callable[[], Plan], parallel: int) -> list[Creation]:
    """Create the resources that the plan's projects lack, in `parallel` projects at once, and return the report.

    After a failure it tries once more with a new plan, because a killed run's last request may have caused a conflict.
    """
    creations = _create_in_all_projects(cloud, plan, parallel)
    succeeded = {key: creation for key, creation in creations.items() if creation.result != FAILED}
    if len(succeeded) < len(creations):
        plan = plan_again()
        creations = succeeded | _create_in_all_projects(cloud, plan, parallel)
    return [*creations.values(), *_report_missing(cloud, plan)]


def _create_in_all_projects(cloud: Cloud, plan: Plan, parallel: int) -> _Creations:
    creations: _Creations = {}
    with ThreadPoolExecutor(parallel) as pool:
        for project_creations in pool.map(partial(_create_in_project, cloud, plan), plan.lacking):
            creations |= project_creations
    return creations


def _create_in_project(cloud: Cloud, plan: Plan, project: str) -> _Creations:
    target, lacking = plan.lacking[project]
    project_name = cloud.keystone.project_name(project)
    with working_on(project=project_name):
        errors = Creator(cloud, project, target).create_all(lacking.resources)
    creations = {}
    for resource in lacking.resources:
        if resource.is_unfinished:
            errors[resource.id] = "its rules refer to a security group that is missing"
        result = FAILED if resource.id in errors else CREATED
        reason = errors.get(resource.id, "")
        creations[project, resource.identity] = Creation(project_name, resource.title, result, reason)
    return creations


def _report_missing(cloud: Cloud, plan: Plan) -> list[Creation]:
    """Return a failed line for each prerequisite that the command can't create, such as an external network."""
    return [
        Creation(cloud.keystone.project_name(project), missing, FAILED, "it is missing")
        for project, (_, lacking) in plan.lacking.items()
        for missing in dict.fromkeys(lacking.missing)
    ]
