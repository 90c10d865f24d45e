"""Keeps modules and names importable at the places where earlier releases had them, with a DeprecationWarning.

The tables are `MOVED` of `raftreg.aliases` and `zonegw.aliases`. Names are relative to the package, except for a new
place that begins with `raftreg.`:

    "old.module": "new.module"               all names that the old module lacks now; it may still exist
    "old.module": "one.part another.part"    the same for a module that was split
    "old.module:name": "new.module:other"    one name

Nothing is imported before an old name is used. An entry may lead to a place that has moved again.
"""

import sys
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from types import ModuleType
from typing import Any


class MovedNames:
    """An import hook for `sys.meta_path` that gives each module in `table` a `__getattr__` for its moved names."""

    def __init__(self, package: str, table: Mapping[str, str]) -> None:
        self._package = package
        self._table = table
        self.modules = {f"{package}.{old.partition(':')[0]}" for old in table}

    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.modules:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.loader is None:
            spec = ModuleSpec(name, None, is_package=True)
        spec.loader = _Loader(spec.loader, self)  # type: ignore[assignment]
        return spec

    def attach_to(self, module: ModuleType) -> None:
        """Give the module a `__getattr__` that finds the names which have moved out of it."""
        vars(module)["__getattr__"] = partial(self.look_up, module)

    def look_up(self, module: ModuleType, name: str) -> Any:
        """Return the object that has moved from `module.name`, with a DeprecationWarning. Raises AttributeError."""
        old = module.__name__.removeprefix(f"{self._package}.")
        successors = self._table.get(old, "").split()
        if name == "__all__" and "__file__" not in vars(module):
            return [key for new in successors for key in _public_names(self._module(new))]
        # `from package import name` tries the attribute before it searches for a module.
        if not name.startswith("_") and not self._is_submodule(module, name):
            for place in self._table.get(f"{old}:{name}", "").split() or successors:
                new, _, renamed = place.partition(":")
                successor = self._module(new)
                with suppress(AttributeError):
                    found = attrgetter(renamed or name)(successor)
                    deprecated(f"{module.__name__}.{name}", f"{successor.__name__}.{renamed or name}")
                    return found
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    def _module(self, name: str) -> ModuleType:
        return import_module(name if name.startswith("raftreg.") else f"{self._package}.{name}")

    def _is_submodule(self, module: ModuleType, name: str) -> bool:
        full = f"{module.__name__}.{name}"
        return full in self.modules or PathFinder.find_spec(full, vars(module).get("__path__", [])) is not None


class _Loader:
    """A module loader that adds the lookup of moved names. It wraps `source`; if that is None, the module is empty."""

    def __init__(self, source: Any, names: MovedNames) -> None:
        self._source = source
        self._names = names

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if self._source is not None:
            self._source.exec_module(module)
        self._names.attach_to(module)


def _public_names(module: ModuleType) -> list[str]:
    """Return a module's public names. For the placeholder of a moved module, these are the names of its successors."""
    names = vars(module) if "__file__" in vars(module) else module.__all__
    return [name for name in names if not name.startswith("_")]


def keep_importable(package: str, table: Mapping[str, str]) -> None:
    names = MovedNames(package, table)
    sys.meta_path.insert(0, names)
    for loaded in names.modules & sys.modules.keys():  # imported for the table itself
        names.attach_to(sys.modules[loaded])


def deprecated(old: str, new: str) -> None:
    """Issue a DeprecationWarning that `new` replaces `old`, attributed to the code that called the deprecated
    function.
    """
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=3)
