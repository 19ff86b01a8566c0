"""The keyword arguments that a typed view passes to its handle, for editors and type checkers. Pure.

A handle refuses those that do not apply to it, such as `timeout_s` in a directory or `family` outside a transaction.
"""

from typing import Literal, TypedDict

from nokv.api.types import FamilyLike, Timeout, Ttl


class CallOptions(TypedDict, total=False):
    timeout_s: Timeout
    family: FamilyLike


class ScanOptions(CallOptions, total=False):
    read: Literal["leader", "follower"] | None


class WriteOptions(CallOptions, total=False):
    sync: bool | None


class DeleteOptions(WriteOptions, total=False):
    expect: int | None


class PutOptions(DeleteOptions, total=False):
    ttl: Ttl
    ttl_ms: int | None
    expires_at_ms: int | None


class TouchOptions(WriteOptions, total=False):
    ttl: Ttl
    ttl_ms: int | None


class IncrementOptions(TouchOptions, total=False):
    pass


class PutManyOptions(TouchOptions, total=False):
    atomic: bool
    bulk: bool


class AddOptions(TouchOptions, total=False):
    pass
