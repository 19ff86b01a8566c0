from typing import Self, final

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.sst.dictionary import Dictionary

@final
class PackQueue:
    taken: int
    def __new__(cls, source: OwnedCursor, dictionary: Dictionary | None) -> Self: ...
    def work(self, seconds: float) -> float: ...
