"""A pickle that identifies an argument of a memoized function in every process. It is never loaded."""

import enum
import io
import pickle
from typing import Any

__all__ = ["stable_pickle"]


class _Pickler(pickle.Pickler):
    def persistent_id(self, value: Any) -> Any:
        """Sort a set of texts, whose order depends on the process's seed. Every pydantic model has such a set."""
        is_set = type(value) in (set, frozenset) and len(value) > 1
        if is_set and all(isinstance(item, (str, bytes, enum.Enum)) for item in value):
            return type(value), sorted(value, key=repr)
        return None


def stable_pickle(value: Any, protocol: int) -> bytes:
    data = pickle.dumps(value, protocol)
    if pickle.EMPTY_SET not in data and pickle.FROZENSET not in data:  # `_Pickler` makes a call for each object.
        return data
    file = io.BytesIO()
    _Pickler(file, protocol).dump(value)
    return file.getvalue()
