"""The method `typed`, which every handle takes from here, and its signatures for type checkers.

The three protocols differ only in the class of the view, which Python's types cannot make a parameter. A module comes
before a type in each list of overloads, because pyright takes a module for a `type[V]`.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from typing import Protocol, TypeVar, overload

    from nokv.api.async_typed import AsyncTyped, TransactionTyped
    from nokv.api.typed import Typed

    A = TypeVar("A")
    B = TypeVar("B")
    C = TypeVar("C")
    D = TypeVar("D")
    K = TypeVar("K")
    V = TypeVar("V")

    class Module(Protocol):
        """A module with `dumps` and `loads`, such as `json`."""

        def dumps(self, value: Any, /) -> str | bytes: ...
        def loads(self, data: Any, /) -> Any: ...

    Untyped = Module | tuple[object, ...]

    class TypedMethod(Protocol):
        @overload
        def __call__(self, *, key: Module, value: object) -> Typed[Any, Any]: ...
        @overload
        def __call__(self, *, key: type[K], value: Untyped) -> Typed[K, Any]: ...
        @overload
        def __call__(self, *, key: type[K], value: type[V]) -> Typed[K, V]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B]], value: Untyped) -> Typed[tuple[A, B], Any]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B]], value: type[V]) -> Typed[tuple[A, B], V]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B], type[C]], value: Untyped) -> Typed[tuple[A, B, C], Any]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B], type[C]], value: type[V]) -> Typed[tuple[A, B, C], V]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C], type[D]], value: Untyped
        ) -> Typed[tuple[A, B, C, D], Any]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C], type[D]], value: type[V]
        ) -> Typed[tuple[A, B, C, D], V]: ...
        @overload
        def __call__(self, *, key: object, value: Untyped) -> Typed[Any, Any]: ...
        @overload
        def __call__(self, *, key: object, value: type[V]) -> Typed[Any, V]: ...
        @overload
        def __call__(self, *, key: object, value: object) -> Typed[Any, Any]: ...

    class AsyncTypedMethod(Protocol):
        @overload
        def __call__(self, *, key: Module, value: object) -> AsyncTyped[Any, Any]: ...
        @overload
        def __call__(self, *, key: type[K], value: Untyped) -> AsyncTyped[K, Any]: ...
        @overload
        def __call__(self, *, key: type[K], value: type[V]) -> AsyncTyped[K, V]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B]], value: Untyped) -> AsyncTyped[tuple[A, B], Any]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B]], value: type[V]) -> AsyncTyped[tuple[A, B], V]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C]], value: Untyped
        ) -> AsyncTyped[tuple[A, B, C], Any]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C]], value: type[V]
        ) -> AsyncTyped[tuple[A, B, C], V]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C], type[D]], value: Untyped
        ) -> AsyncTyped[tuple[A, B, C, D], Any]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C], type[D]], value: type[V]
        ) -> AsyncTyped[tuple[A, B, C, D], V]: ...
        @overload
        def __call__(self, *, key: object, value: Untyped) -> AsyncTyped[Any, Any]: ...
        @overload
        def __call__(self, *, key: object, value: type[V]) -> AsyncTyped[Any, V]: ...
        @overload
        def __call__(self, *, key: object, value: object) -> AsyncTyped[Any, Any]: ...

    class TransactionTypedMethod(Protocol):
        @overload
        def __call__(self, *, key: Module, value: object) -> TransactionTyped[Any, Any]: ...
        @overload
        def __call__(self, *, key: type[K], value: Untyped) -> TransactionTyped[K, Any]: ...
        @overload
        def __call__(self, *, key: type[K], value: type[V]) -> TransactionTyped[K, V]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B]], value: Untyped) -> TransactionTyped[tuple[A, B], Any]: ...
        @overload
        def __call__(self, *, key: tuple[type[A], type[B]], value: type[V]) -> TransactionTyped[tuple[A, B], V]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C]], value: Untyped
        ) -> TransactionTyped[tuple[A, B, C], Any]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C]], value: type[V]
        ) -> TransactionTyped[tuple[A, B, C], V]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C], type[D]], value: Untyped
        ) -> TransactionTyped[tuple[A, B, C, D], Any]: ...
        @overload
        def __call__(
            self, *, key: tuple[type[A], type[B], type[C], type[D]], value: type[V]
        ) -> TransactionTyped[tuple[A, B, C, D], V]: ...
        @overload
        def __call__(self, *, key: object, value: Untyped) -> TransactionTyped[Any, Any]: ...
        @overload
        def __call__(self, *, key: object, value: type[V]) -> TransactionTyped[Any, V]: ...
        @overload
        def __call__(self, *, key: object, value: object) -> TransactionTyped[Any, Any]: ...


def _typed_method(view_class: Callable[[], Any]) -> Any:
    """Return the method `typed` for the handles whose views have this class, which is imported on first use."""

    def typed(self: object, *, key: Any, value: Any) -> Any:
        """Return a view with keys and values of these types instead of bytes.

        A key is `str`, `bytes`, `int`, `float`, `bool`, `date`, `datetime`, `UUID`, `Decimal` or an enum, any of these
        or None, or a tuple or NamedTuple of those, and keeps its natural order. A value may also be a dataclass, a
        msgspec struct or a pydantic model. Either may be a module with `dumps` and `loads`, such as `json`, or a pair
        of functions (encode, decode)."""
        from nokv.api.view_codecs import codecs_for

        return view_class()(self, codecs_for(self, key, value))

    return typed


def _blocking_view() -> Any:
    from nokv.api.typed import Typed

    return Typed


def _async_view() -> Any:
    from nokv.api.async_typed import AsyncTyped

    return AsyncTyped


def _async_transaction_view() -> Any:
    from nokv.api.async_typed import TransactionTyped

    return TransactionTyped


blocking_typed = cast("TypedMethod", _typed_method(_blocking_view))
async_typed = cast("AsyncTypedMethod", _typed_method(_async_view))
async_transaction_typed = cast("TransactionTypedMethod", _typed_method(_async_transaction_view))
