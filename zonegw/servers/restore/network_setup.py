"""`--create-networks`: creates what the projects of a plan lack in this zone."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from zonegw.servers.cloud import Cloud
from zonegw.servers.jobs import FAILED
from zonegw.servers.restore.networks.creation import Creator
from zonegw.servers.restore.plan import Plan

CREATED, TO_CREATE = "created", "to create"
# The last request of a killed run may collide with the first round.
_ROUNDS_MAX = 2


@dataclass(frozen=True)
class Creation:
    """One resource's line of the report."""

    project: str
    resource: str
    result: str
    reason: str = ""


def foreseen(cloud: Cloud, plan: Plan) -> list[Creation]:
    return [
        Creation(cloud.name_of(project), resource.title, TO_CREATE)
        for project, (_, lacking) in plan.lacking.items()
        for resource in lacking.resources
    ] + _missing(cloud, plan)


def _missing(cloud: Cloud, plan: Plan) -> list[Creation]:
    return [
        Creation(cloud.name_of(project), missing, FAILED, "it is missing")
        for project, (_, lacking) in plan.lacking.items()
        for missing in dict.fromkeys(lacking.missing)
    ]


def prepare(cloud: Cloud, plan: Plan, plan_again: Callable[[], Plan], parallel: int) -> list[Creation]:
    """Work on `parallel` projects at once."""

    def create(project: str) -> dict[tuple[str, str], Creation]:
        target, lacking = plan.lacking[project]
        errors = Creator(cloud, project, target).create_all(lacking.resources)
        errors |= {
            group.id: "a group that its rules name is missing" for group in lacking.resources if group.is_unfinished
        }
        name = cloud.name_of(project)
        return {
            (project, new.identity): Creation(
                name, new.title, FAILED if new.id in errors else CREATED, errors.get(new.id, "")
            )
            for new in lacking.resources
        }

    done: dict[tuple[str, str], Creation] = {}
    for number in range(_ROUNDS_MAX):
        if number:
            plan, done = plan_again(), {key: line for key, line in done.items() if line.result != FAILED}
        with ThreadPoolExecutor(parallel) as pool:
            for lines in pool.map(create, plan.lacking):
                done |= lines
        if all(line.result != FAILED for line in done.values()):
            break
    return [*done.values(), *_missing(cloud, plan)]
