"""The picker's decisions, one line each. Tables are written number:smallest-largest*megabytes."""

import pytest

from nokv.engine.compaction.cleanup import pick_for_seeks
from nokv.engine.compaction.picker import (
    deepen,
    level_bytes_max,
    pick_compaction,
    pick_everything,
    pick_oversized,
)
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.sst.options import LsmOptions

OPTIONS = LsmOptions(l0_files_trigger=4, level_base_bytes=10 << 20, level_growth=10, levels_max=4)


def table(text: str, level: int) -> FileMeta:
    number, rest = text.split(":")
    keys, _, megabytes = rest.partition("*")
    smallest, largest = keys.split("-")
    return FileMeta(
        number=int(number),
        level=level,
        size=int(megabytes or 1) << 20,
        crc32c=0,
        entries=1,
        smallest=smallest.encode(),
        largest=largest.encode(),
        min_sequence=int(number),
        max_sequence=int(number),
    )


def levels(*rows: str) -> list[list[FileMeta]]:
    found = [[table(t, level) for t in row.split()] for level, row in enumerate(rows)]
    return [*found, *([] for _ in range(4 - len(found)))]


L0 = "4:a-m 3:c-f 2:a-b 1:g-k"


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        # nothing to do
        ((), None),
        (("3:a-m 2:a-b 1:g-k",), None),
        (("1:a-m", "2:a-z*10", "3:a-z*100"), None),
        # Level 0 by count: all of it, with what it overlaps below. Deletes are dropped if nothing is deeper.
        ((L0,), ([4, 3, 2, 1], 1, True, False, False)),
        ((L0, "5:a-b 6:l-n 7:o-z"), ([4, 3, 2, 1, 5, 6], 1, True, False, False)),
        ((L0, "5:a-b", "8:x-z"), ([4, 3, 2, 1, 5], 1, True, False, False)),
        ((L0, "5:a-b", "8:e-f"), ([4, 3, 2, 1, 5], 1, False, False, False)),
        # The range that the tables below add counts too.
        ((L0, "5:a-b 6:l-t", "8:s-u"), ([4, 3, 2, 1, 6, 5], 1, False, False, False)),
        # Tables of keys that came in order are moved, unless their size is wrong or something is in their way.
        (("4:g-h*8 3:e-f*8 2:c-d*8 1:a-b*8",), ([4, 3, 2, 1], 1, True, True, False)),
        (("4:a-b*8 3:g-h*8 2:c-d*8 1:e-f*8", "5:x-z", "6:a-z"), ([4, 3, 2, 1], 1, False, True, False)),
        (("4:g-h*7 3:e-f*8 2:c-d*8 1:a-b*8",), ([4, 3, 2, 1], 1, True, False, False)),
        (("4:g-h*33 3:e-f*8 2:c-d*8 1:a-b*8",), ([4, 3, 2, 1], 1, True, False, False)),
        (("4:f-h*8 3:e-f*8 2:c-d*8 1:a-b*8",), ([4, 3, 2, 1], 1, True, False, False)),
        (("4:x-z*8 3:e-f*8 2:c-d*8 1:a-b*8", "5:m-n*8"), ([4, 3, 2, 1, 5], 1, True, False, False)),
        # a level by bytes: the table that rewrites the least for its size, or else the oldest
        (("", "1:a-c*6 2:d-f*6", "3:b-e 4:f-g"), ([1, 3], 2, True, False, True)),
        (("", "1:a-c*2 2:d-f*9", "3:b-e 4:f-g"), ([2, 3, 4], 2, True, False, True)),
        (("", "1:a-c*6 2:d-f*6", "3:a-c*90"), ([2], 2, True, True, True)),
        (("", "2:a-c*6 1:d-f*6"), ([1], 2, True, True, True)),
        (("", "1:a-c*6 2:d-f*6", "3:b-e", "9:a-a"), ([1, 3], 2, False, False, True)),
        # nothing below it: it only changes its level
        (("", "1:a-c*6 2:d-f*6", "4:g-h"), ([1], 2, True, True, True)),
        # the level furthest above its bound goes first
        (("4:a-m 3:c-f 2:a-b 1:g-k 9:a-b", "5:a-c*11", ""), ([4, 3, 2, 1, 9, 5], 1, True, False, False)),
        ((L0, "5:a-c*30", ""), ([5], 2, True, True, True)),
        (("", "5:a-c*11", "6:a-z*200"), ([6], 3, True, True, True)),
        # the last level has no bound
        (("", "", "", "6:a-z*999999"), None),
        # unless a larger levels_max has left tables below it
        (("", "", "", "6:a-z*999999", "5:a-z"), ([6, 5], 4, True, False, True)),
        (("", "", "", "", "5:a-z*999999"), None),
    ],
)
def test_pick(rows: tuple[str, ...], expected: tuple[object, ...] | None) -> None:
    found = pick_compaction(levels(*rows), OPTIONS)
    if expected is None:
        assert found is None
        return
    assert found is not None
    numbers, level, bottom, move, compress = expected
    assert isinstance(numbers, list)
    assert sorted(f.number for f in found.inputs) == sorted(numbers)
    assert (found.output_level, found.bottom, found.move, found.compress) == (level, bottom, move, compress)


def test_bounds_grow() -> None:
    assert [level_bytes_max(level, OPTIONS) >> 20 for level in (1, 2, 3)] == [10, 100, 1000]


def test_everything_goes_to_the_deepest_level_in_use() -> None:
    assert pick_everything(levels()) is None
    shallow = pick_everything(levels("1:a-b"))
    assert shallow is not None
    assert (len(shallow.inputs), shallow.output_level, shallow.bottom) == (1, 1, True)
    deep = pick_everything(levels("1:a-b", "", "2:a-b 3:c-d"))
    assert deep is not None
    assert (len(deep.inputs), deep.output_level, deep.bottom) == (3, 2, True)


def test_no_levels() -> None:
    assert pick_compaction([], OPTIONS) is None


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        # the output fits into level 1
        (("2:a-m*5 1:a-m*5",), ([2, 1], 1, True)),
        # it goes to the first level with room, and takes along what it overlaps on the way
        (("2:a-m*9 1:a-m*9", "3:l-p 4:x-z", "5:o-q 6:r-s"), ([2, 1, 3, 5], 2, True)),
        (("2:a-m*9 1:a-m*9", "3:l-p", "5:o-q", "6:q-r"), ([2, 1, 3, 5], 2, False)),
        (("2:a-m*600 1:a-m*600", "", "3:a-z*50", "4:y-z"), ([2, 1, 3, 4], 3, True)),
        # it stops above a level that is much larger
        (("2:a-m*9 1:a-m*9", "", "3:a-z*40"), ([2, 1], 1, False)),
        (("2:a-m*60 1:a-m*60", "", "", "3:a-z*300"), ([2, 1], 2, False)),
        # other steps stay as they are
        (("", "1:a-m*500"), ([1], 2, True)),
    ],
)
def test_the_merge_of_a_load_goes_past_level_1(rows, expected):
    found = levels(*rows)
    step = deepen(found, pick_compaction(found, OPTIONS, l0_tables=4), OPTIONS)
    assert ([f.number for f in step.inputs], step.output_level, step.bottom) == expected
    assert not step.move or step.inputs[0].level


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        (("1:a-z*50", "2:a-z*10"), None),
        (("", "1:a-z*10", "2:a-z*20"), None),  # a level may always hold `level_base_bytes`
        (("", "1:a-z*10", "2:a-z*30", "3:a-z*300"), None),
        (("", "1:a-z*10", "2:a-m*20 4:n-z*20", "3:a-m*100 5:n-z*200"), ([2, 3], 3)),
        (("", "", "2:a-m*50 4:n-z*50", "3:a-m*5"), ([4], 3)),  # a new deepest level gets the rest by moves
    ],
)
def test_levels_are_sized_from_the_bottom(rows, expected):
    assert pick_compaction(levels(*rows), OPTIONS) is None
    step = pick_oversized(levels(*rows), OPTIONS)
    assert (step and ([f.number for f in step.inputs], step.output_level)) == expected


@pytest.mark.parametrize(
    ("rows", "numbers", "output_level"),
    [
        (("", "1:a-z*99"), None, None),
        (("2:a-z*9", "1:a-z*99"), None, None),
        (("3:a-z*2 2:a-z*2", "1:a-z*99"), None, None),  # too small to cost a seek much
        (("4:a-z*5 3:a-z*5 2:a-z*5", "1:a-z*99"), [4, 3, 2], 0),
        (("4:a-z*5 3:a-z*5 2:a-z*30", "1:a-z*99"), [4, 3], 0),  # the result of an earlier merge waits
        (("3:a-z*5 2:a-z*30", "1:a-z*99"), None, None),
        (("4:a-z*5 3:a-z*5 2:a-z*30", "1:a-z*40"), [4, 3, 2, 1], 1),  # so level 0 does not outgrow level 1
        (("3:a-f*5 2:a-f*5", "1:g-z*99"), [3, 2], 1),
    ],
)
def test_the_merge_for_seeks(rows, numbers, output_level):
    step = pick_for_seeks(levels(*rows), 0)
    assert pick_for_seeks(levels(*rows), 10_000) is None
    assert (step and [f.number for f in step.inputs], step and step.output_level) == (numbers, output_level)
    assert step is None or step.output_level or not step.bottom


@pytest.mark.parametrize("choice", [{"compression": "zstd"}, {"upper_compression": "none"}, {"table_format": 2}])
def test_a_load_in_key_order_gets_the_compression_of_the_deeper_levels(choice: dict[str, object]) -> None:
    loaded, options = levels("4:g-h*8 3:e-f*8 2:c-d*8 1:a-b*8"), OPTIONS._replace(**choice)
    step = deepen(loaded, pick_compaction(loaded, options), options)
    assert (step.output_level, step.move, step.compress) == (2, False, True)
