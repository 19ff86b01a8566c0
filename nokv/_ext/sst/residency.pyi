from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")

class NotInMemory(Exception): ...

def without_waiting(function: Callable[[*_Arguments], _T], /, *arguments: *_Arguments) -> _T: ...
