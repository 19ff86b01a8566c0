"""The type of a server's `stats()`, which is passed on as JSON and as metrics. `catalog.py` describes them. Pure."""

from collections.abc import Mapping, Sequence

from nokv.api.stats import Stats

type _Value = int | float | str | Stats | Sequence[_Value] | Mapping[str, _Value] | Mapping[int, _Value] | None
type ServerStats = dict[str, _Value]
