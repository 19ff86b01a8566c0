"""What a declaration costs in a directory: python -m bench.records.declarations [--earlier PYTHON]

It compares a put to a declared family without indexes with one through a typed view, and an upgrade with a plain loop.
With the interpreter of an earlier release, it also compares the calls on other families with that release. All figures
are the processor time of the calling thread in the fastest trial, so a busy machine disturbs them little.
"""

import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import batched
from typing import Any

import nokv
from bench.harness import contest
from bench.harness.manual import markdown
from bench.records import undeclared
from bench.records.undeclared import Order, fastest, make_orders, timed

type Comparison = tuple[str, float, float]
"""The name of a row, the microseconds that are judged, and those that they are compared with."""


@dataclass
class PricedOrder:
    id: int
    customer: str
    price: float
    items: list[str]


def priced(fields: dict[str, Any]) -> dict[str, Any]:
    fields["price"] = fields.pop("cents") / 100
    return fields


def in_this_release(orders: list[Order]) -> Iterator[Comparison]:
    with tempfile.TemporaryDirectory() as folder, nokv.open(folder) as db:
        declared = db.declare("declared", key="id", value=Order)
        family = db.family("typed", create=True)
        typed, upgraded = family.typed(key=int, value=Order), family.typed(key=int, value=PricedOrder)

        def put(view: Any) -> float:
            return fastest(lambda part: [view.put(order.id, order) for order in part], orders)

        def upgrade() -> Any:
            return db.declare("declared", key="id", value=PricedOrder, version=2, upgrade={2: priced})

        def loop() -> None:
            for part in batched(family.typed(key=int, value=json).scan(), 1000, strict=False):
                upgraded.put_many({key: PricedOrder(**priced(fields)) for key, fields in part})

        yield "a declared put, beside a typed put", put(declared), put(typed)
        yield "an upgrade of a record, beside a plain loop", timed(upgrade, len(orders)), timed(loop, len(orders))
        if list(upgrade().scan()) != list(upgraded.scan()):
            raise SystemExit("the upgrade and the loop have stored different records")


def beside_release(python: str, count: int) -> Iterator[Comparison]:
    def times_of(interpreter: str) -> Any:
        command = [interpreter, "-P", undeclared.__file__, str(count)]  # -P keeps this folder out of the path
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    ours, earlier = times_of(sys.executable), times_of(python)
    for name, microseconds in ours.items():
        yield f"{name}, beside the earlier release", microseconds, earlier[name]


def main() -> None:
    parser = contest.command_line(__doc__, rounds=7)
    parser.add_argument("--records", type=int, default=20_000, help="the number of records")
    parser.add_argument("--earlier", metavar="PYTHON", help="an interpreter that has an earlier release and msgspec")
    parser.set_defaults(processor_time=True)
    arguments = parser.parse_args()
    orders, trials = make_orders(arguments.records), defaultdict(list)
    for _ in range(arguments.rounds):
        others = beside_release(arguments.earlier, len(orders)) if arguments.earlier else ()
        for name, *times in (*in_this_release(orders), *others):
            trials[name].append(times)
    rows = []
    for name, pairs in trials.items():
        judged, other = map(min, zip(*pairs, strict=True))
        rows.append([name, f"{judged:.2f}", f"{other:.2f}", f"{judged / other:.2f}"])
    header = ["microseconds for each operation", "this", "the other", "ratio of the times"]
    contest.report(markdown(header, rows), "declarations", arguments)


if __name__ == "__main__":
    main()
