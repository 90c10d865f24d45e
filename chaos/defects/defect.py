"""A seeded defect: a small change of the product's source, and the run of the chaos suite that must catch it."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from chaos.checkout import ROOT, RUN_DIR

# What a run needs of the checkout: the packages, and the installed programs.
_PACKAGES = ("raftreg", "zonegw", "chaos", "ops")
_PROGRAM_DIRECTORIES = ("bin", "conda")


class DefectOutdated(Exception):
    """The source that a defect changes is no longer there. The message says what to do."""


@dataclass(frozen=True)
class Run:
    """A run of the chaos suite, by the variables of `make chaos`. Without any, it is the default run."""

    faults: str = ""
    workload: str = ""
    time_s: int | None = None
    has_groups: bool = False
    link: str = ""

    @property
    def command(self) -> str:
        variables = {
            "TIME": self.time_s,
            "FAULTS": self.faults,
            "WORKLOAD": self.workload,
            "GROUPS": int(self.has_groups),
            "LINK": self.link,
        }
        return " ".join(["make chaos", *(f"{name}={value}" for name, value in variables.items() if value)])

    @property
    def arguments(self) -> list[str]:
        """The arguments of `python -m chaos` that `command` results in."""
        options = {
            "time": self.time_s,
            "faults": self.faults,
            "workload": self.workload,
            "groups": "fra" if self.has_groups else "",
            "link": self.link,
        }
        return [f"--{name}={value}" for name, value in options.items() if value]


DEFAULT_RUN = Run()


@dataclass(frozen=True)
class Defect:
    """A defect that replaces the only occurrence of `right` in `file` by `wrong`.

    It is caught if `run` reports a violation of `guarantee`.
    """

    name: str
    guarantee: str
    description: str
    file: str
    right: str
    wrong: str
    run: Run = DEFAULT_RUN

    def changed_source(self) -> str:
        """Return the checkout's file with the defect applied. Raises DefectOutdated."""
        path = ROOT / self.file
        source = path.read_text(encoding="utf-8") if path.exists() else ""
        if (count := source.count(self.right)) != 1:
            raise DefectOutdated(
                f"the defect {self.name} needs {self.right!r} once in {self.file}, but it is there {count} times; "
                "adapt the defect in chaos/defects/catalogue.py to the new code"
            )
        return source.replace(self.right, self.wrong)

    def copy_checkout(self, target: Path) -> None:
        """Copy the checkout's packages into the directory `target`, and apply the defect there.

        Raises DefectOutdated.
        """
        source = self.changed_source()
        for package in _PACKAGES:
            shutil.copytree(ROOT / package, target / package)
        (target / self.file).write_text(source, encoding="utf-8")
        (target / RUN_DIR.name).mkdir()
        for name in _PROGRAM_DIRECTORIES:
            (target / RUN_DIR.name / name).symlink_to(RUN_DIR / name)
