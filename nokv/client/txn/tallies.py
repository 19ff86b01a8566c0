"""Adds up a count or a summary from the pages of a scan, of which the stores send only their parts where they can.

nokv/cluster/mvcc/summaries.py has the stores' side. Any page may come as pairs instead, which go to the same reader.
"""

from nokv._ext.typed.fields import Summarizer
from nokv.api.schema.reading import SummaryPlan
from nokv.api.types import Timeout
from nokv.client.backend import Backend, Pair, Scan, SummarizedPage
from nokv.client.hold import Hold
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.mvcc.summaries import Question, add_part, count_in, layout_of


class Tally:
    """The `summarizer` of a `plan`, or without one the `count` of the rows. The other arguments are those of a
    `Question`."""

    summarizer: Summarizer

    def __init__(
        self,
        plan: SummaryPlan | None,
        space: Keyspace,
        skipped: int = 0,
        claims: tuple[bytes, bytes | None] | None = None,
    ) -> None:
        self.count = 0
        self._plan = plan
        layout: bytes | None = b""
        if plan is not None:
            self.summarizer = plan.begin()
            layout = None if plan.source is None else layout_of(plan.source)
        self._question = Question(space.id, skipped, claims, layout or b"")
        self._can_ask = layout is not None

    def add_pairs(self, pairs: list[Pair]) -> None:
        if self._plan is None:
            self.count += len(pairs)
        else:
            self.summarizer.add(self._question.rows(pairs, has_values=self._plan.reads_records))

    async def add_scan(self, backend: Backend, scan: Scan, hold: Hold, timeout_s: Timeout) -> None:
        """Add the rows of a forward scan without a limit. `timeout_s` bounds each request."""
        await backend.deadlines.on_loop()
        backend.keep(hold)
        if scan.high and scan.low >= scan.high:
            return
        asking = scan._replace(question=self._question.encode()) if self._can_ask else scan
        async for page in backend.pages(asking, hold, timeout_s):
            if not isinstance(page, SummarizedPage):
                self.add_pairs(page)
            elif not self._add_part(page.part):
                async for pairs in backend.pages(page.covered, hold, timeout_s):
                    self.add_pairs(pairs)

    def _add_part(self, part: bytes) -> bool:
        if self._plan is None:
            self.count += count_in(part)
            return True
        assert self._plan.source is not None
        return add_part(self.summarizer, self._plan.source, part)
