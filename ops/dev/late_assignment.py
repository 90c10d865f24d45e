"""A plugin of mypy that keeps the wiring in constructors.

Rule: only an object's own methods assign callbacks and collaborators to it; other code may assign data. A dataclass may
also be changed by the module that defines it, and any code may append to its lists. Data are scalars, objects of
foreign libraries, records (dataclasses, msgspec Structs, named tuples, enumerations, errors) whose fields are data, and
containers of them. Attributes that are declared as `Any` are not checked, and tests may put fakes into running objects.

A listener registers itself with a method of the object that calls it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeGuard

from mypy.errorcodes import ErrorCode
from mypy.nodes import CallExpr, Expression, MemberExpr, NameExpr, TypeInfo, Var
from mypy.plugin import AttributeContext, MethodContext, Plugin
from mypy.types import CallableType, Instance, Overloaded, TupleType, Type, UnionType, get_proper_type

LATE_ASSIGNMENT = ErrorCode("late-assignment", "Callbacks and collaborators are given to constructors", "Wiring")
PACKAGES = ("raftreg.", "zonegw.", "chaos.", "ops.")


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin's class. mypy calls this function to load it."""
    return LateAssignments


class LateAssignments(Plugin):
    """Checks each assignment to an attribute whose class is defined in `PACKAGES`, and callbacks that are appended to
    another object's list."""

    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        return _check_assignment if fullname.startswith(PACKAGES) else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return _check_append if fullname == "builtins.list.append" else None


def _check_assignment(access: AttributeContext) -> Type:
    target = access.context
    checked = access.is_lvalue and not access.api.path.startswith("tests/")
    if checked and isinstance(target, MemberExpr) and not _is_own(target, access):
        found = _find_non_data(access.default_attr_type, frozenset())
        if found is not None:
            message = f'"{target.name}" is assigned {found} after its object was made: pass it to the constructor'
            access.api.fail(message, target, code=LATE_ASSIGNMENT)
    return access.default_attr_type


def _check_append(call: MethodContext) -> Type:
    method = call.context.callee if isinstance(call.context, CallExpr) else None
    target = method.expr if isinstance(method, MemberExpr) else None
    if isinstance(target, MemberExpr) and not _is_self(target.expr) and not call.api.path.startswith("tests/"):
        owner = get_proper_type(call.api.get_expression_type(target.expr))
        item = get_proper_type(call.type.args[0]) if isinstance(call.type, Instance) else None
        if isinstance(item, CallableType) and not _is_dataclass(owner):
            message = f'"{target.name}" gets a callback from outside: call a method of the object that registers it'
            call.api.fail(message, target, code=LATE_ASSIGNMENT)
    return call.default_return_type


def _is_self(owner: Expression) -> bool:
    return isinstance(owner, NameExpr) and owner.name in ("self", "cls")


def _is_own(target: MemberExpr, access: AttributeContext) -> bool:
    if _is_self(target.expr):
        return True
    module = access.api.path.removesuffix(".py").replace("/", ".")
    return _is_dataclass(access.type) and access.type.type.module_name == module


def _is_dataclass(declared: Type) -> TypeGuard[Instance]:
    return isinstance(declared, Instance) and "dataclass" in declared.type.metadata


def _find_non_data(declared: Type, seen: frozenset[str]) -> str | None:
    """Describe the callback or collaborator that a type allows, or return None if it allows only data.

    `seen` names the enclosing classes, which ends the recursion.
    """
    declared = get_proper_type(declared)
    if isinstance(declared, CallableType | Overloaded):
        return "a callback"
    if isinstance(declared, Instance):
        if not _is_record(declared.type, seen):
            return f"a collaborator ({declared.type.name})"
        parts = list(declared.args)
    else:
        parts = declared.items if isinstance(declared, UnionType | TupleType) else []
    return next((found for part in parts if (found := _find_non_data(part, seen)) is not None), None)


def _is_record(info: TypeInfo, seen: frozenset[str]) -> bool:
    if not info.fullname.startswith(PACKAGES) or info.fullname in seen or info.is_enum:
        return True
    if info.has_base("builtins.BaseException"):
        return True
    if not info.is_named_tuple and "dataclass" not in info.metadata:  # mypy marks Structs as dataclasses too
        return False
    fields = [symbol.node for base in info.mro for symbol in base.names.values()]
    types = [field.type for field in fields if isinstance(field, Var) and field.type is not None]
    return all(_find_non_data(declared, seen | {info.fullname}) is None for declared in types)
