"""The method `declare`, which every store takes from here, and its signatures for type checkers."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from typing import Protocol, TypedDict, Unpack, overload

    from nokv.api.async_typed import AsyncTyped
    from nokv.api.typed import Typed
    from nokv.api.typed_method import Untyped

    class DeclareOptions(TypedDict, total=False):
        indexes: Mapping[str, object] | None  # mypy infers no more for a dict with a text and an `Index`
        version: int
        upgrade: Mapping[int, Callable[[Any], Any]] | None
        progress: Callable[[int], object] | None

    class DeclareMethod(Protocol):
        @overload
        def __call__[K](
            self, name: str, *, key: type[K], value: Untyped, **options: Unpack[DeclareOptions]
        ) -> Typed[K, Any]: ...
        @overload
        def __call__(
            self, name: str, *, key: object, value: Untyped, **options: Unpack[DeclareOptions]
        ) -> Typed[Any, Any]: ...
        @overload
        def __call__[K, V](
            self, name: str, *, key: type[K], value: type[V], **options: Unpack[DeclareOptions]
        ) -> Typed[K, V]: ...
        @overload
        def __call__[A, B, V](
            self, name: str, *, key: tuple[type[A], type[B]], value: type[V], **options: Unpack[DeclareOptions]
        ) -> Typed[tuple[A, B], V]: ...
        @overload
        def __call__[A, B, C, V](
            self, name: str, *, key: tuple[type[A], type[B], type[C]], value: type[V], **options: Unpack[DeclareOptions]
        ) -> Typed[tuple[A, B, C], V]: ...
        @overload
        def __call__[A, B, C, D, V](
            self,
            name: str,
            *,
            key: tuple[type[A], type[B], type[C], type[D]],
            value: type[V],
            **options: Unpack[DeclareOptions],
        ) -> Typed[tuple[A, B, C, D], V]: ...
        @overload
        def __call__[V](
            self, name: str, *, key: object, value: type[V], **options: Unpack[DeclareOptions]
        ) -> Typed[Any, V]: ...
        @overload
        def __call__(
            self, name: str, *, key: object, value: object, **options: Unpack[DeclareOptions]
        ) -> Typed[Any, Any]: ...

    class AsyncDeclareMethod(Protocol):
        @overload
        async def __call__[K](
            self, name: str, *, key: type[K], value: Untyped, **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[K, Any]: ...
        @overload
        async def __call__(
            self, name: str, *, key: object, value: Untyped, **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[Any, Any]: ...
        @overload
        async def __call__[K, V](
            self, name: str, *, key: type[K], value: type[V], **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[K, V]: ...
        @overload
        async def __call__[A, B, V](
            self, name: str, *, key: tuple[type[A], type[B]], value: type[V], **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[tuple[A, B], V]: ...
        @overload
        async def __call__[A, B, C, V](
            self, name: str, *, key: tuple[type[A], type[B], type[C]], value: type[V], **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[tuple[A, B, C], V]: ...
        @overload
        async def __call__[A, B, C, D, V](
            self,
            name: str,
            *,
            key: tuple[type[A], type[B], type[C], type[D]],
            value: type[V],
            **options: Unpack[DeclareOptions],
        ) -> AsyncTyped[tuple[A, B, C, D], V]: ...
        @overload
        async def __call__[V](
            self, name: str, *, key: object, value: type[V], **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[Any, V]: ...
        @overload
        async def __call__(
            self, name: str, *, key: object, value: object, **options: Unpack[DeclareOptions]
        ) -> AsyncTyped[Any, Any]: ...


def _declare(
    self: Any,
    name: str,
    *,
    key: Any,
    value: Any,
    indexes: Mapping[str, Any] | None = None,
    version: int = 1,
    upgrade: Mapping[int, Callable[[Any], Any]] | None = None,
    progress: Callable[[int], object] | None = None,
) -> Any:
    """Create or check a family of records, and return its typed view. Nothing is written if nothing has changed.

    `key` is the name of a field of `value`, a tuple of names, or types as in `typed`. `indexes` maps the name of each
    index to a field, a tuple of fields or a `nokv.Index`. New indexes, and new fields with defaults, are added. Any
    other change raises SchemaMismatch unless `version` is higher, and `upgrade` has a function for each new version,
    which turns the stored fields of a record, as a dict, into the new ones. During a build or an upgrade, `progress`
    gets the number of records that have been passed."""
    from nokv.api.declaring import Arguments, declare_view
    from nokv.api.schema.driving import finish
    from nokv.api.typed import Typed

    return finish(declare_view(Typed, self, Arguments(name, key, value, indexes, version), upgrade, progress))


async def _declare_async(
    self: Any,
    name: str,
    *,
    key: Any,
    value: Any,
    indexes: Mapping[str, Any] | None = None,
    version: int = 1,
    upgrade: Mapping[int, Callable[[Any], Any]] | None = None,
    progress: Callable[[int], object] | None = None,
) -> Any:
    from nokv.api.async_typed import AsyncTyped
    from nokv.api.declaring import Arguments, declare_view

    return await declare_view(AsyncTyped, self, Arguments(name, key, value, indexes, version), upgrade, progress)


_declare_async.__doc__ = _declare.__doc__
_declare.__name__ = _declare_async.__name__ = "declare"  # A method is pickled by its name.
blocking_declare = cast("DeclareMethod", _declare)
async_declare = cast("AsyncDeclareMethod", _declare_async)
