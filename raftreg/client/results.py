"""The results of the operations in a batch. Each has either the key `ok` or the key `error`."""

from typing import Generic, TypedDict, TypeVar, final

from raftreg.state.schema import IdsAllocated, ImageRemoved, ImageWritten, ImportStep, OperationApplied, Rejected

_Outcome = TypeVar("_Outcome")


@final
class Succeeded(TypedDict, Generic[_Outcome]):
    ok: _Outcome


BatchResult = Succeeded[ImageWritten | ImageRemoved | IdsAllocated] | Rejected
ImportResult = Succeeded[ImportStep] | Rejected
PendingWriteResult = Succeeded[OperationApplied] | Rejected
