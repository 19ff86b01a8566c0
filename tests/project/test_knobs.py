"""The knobs of tests/support/knobs take effect: in copies, in compiled code and in child processes."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv._ext.memtable.memtable import MemTable
from nokv.engine.shared import launch, requests
from tests.support.knobs import draw, knobs
from tests.support.knobs.sources import obstacles
from tests.support.knobs.table import ENGINE, KNOBS

SLOTS = "_ext.memtable.memtable.SLOTS_FIRST"
HEARTBEAT = "engine.shared.requests.HEARTBEAT_S"
CHILD = """
import json, sys
assert "nokv" not in sys.modules
from nokv._ext.memtable.memtable import MemTable
from nokv.engine.shared import launch
print(json.dumps([MemTable().slots, launch.HEARTBEAT_S]))
"""


def child_values():
    return json.loads(subprocess.run([sys.executable, "-c", CHILD], stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.long(ci=True)
def test_each_entry_of_the_table_takes_effect():
    assert {name: found for name in KNOBS if (found := obstacles(name))} == {}


def test_each_compiled_knob_is_in_the_table():
    root = Path(nokv.__path__[0])
    listed = {
        f"_ext.{path.parent.name}.{path.stem}.{constant}"
        for path in root.glob("_ext/*/*.pyx")
        for constant in re.findall(r'"(\w+)": <size_t>&\1\b', path.read_text())
    }
    assert SLOTS in listed and listed <= KNOBS.keys()


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("engine.wal.log.NO_SUCH_CONSTANT", "neither a number"),
        ("_ext.read.scan.BOUNDS_INLINE", "neither a number"),  # a member of a C enum
        ("engine.shared.launch.HEARTBEAT_S", "a copy from nokv.engine.shared.requests"),
        ("engine.wal.log.MUCH_BYTES", "when it is imported"),  # a default argument
        (
            "engine.wal.recovery.LINK_RECORD_BYTES",
            "nokv.engine.wal.log reads it when",
        ),  # a constant derived from a copy
        ("_ext.base.batch.EXPIRY_MS_LIMIT", "nokv._ext.cluster.steps reads it when"),  # a copy in a C variable
    ],
)
def test_a_constant_that_would_not_take_effect_is_refused(name, reason):
    with pytest.raises(ValueError, match=reason), knobs({name: 1}):
        pass


@pytest.mark.long(ci=True)
def test_knobs_are_set_and_restored_here_and_in_children():
    before, environment = [MemTable().slots, launch.HEARTBEAT_S], dict(os.environ)
    with knobs({SLOTS: 4, HEARTBEAT: 7}):
        with knobs({SLOTS: 16}):
            assert [MemTable().slots, launch.HEARTBEAT_S] == child_values() == [16, 7]
        assert [MemTable().slots, launch.HEARTBEAT_S, requests.HEARTBEAT_S] == [4, 7, 7]
    assert [MemTable().slots, launch.HEARTBEAT_S] == child_values() == before
    assert os.environ == environment


def test_knobs_reach_the_helper_process_of_a_shared_directory(tmp_path):
    """The helper writes the tables, and these knobs end a group of records after each key."""

    def table_bytes(path):
        with nokv.open(path, shared=True) as db:
            db.put_many((b"%04d" % number, b"") for number in range(500))
            db.flush()
        return sum(table.stat().st_size for table in path.rglob("*.sst"))

    with knobs({"_ext.sst.groupwriter.DELTA_GROUP_BYTES": 1, "_ext.sst.groupwriter.GROUP_BYTES": 1}):
        with_knobs = table_bytes(tmp_path / "a")
    assert with_knobs > 1.5 * table_bytes(tmp_path / "b")


def test_a_failure_names_the_knobs():
    with pytest.raises(KeyError) as raised, knobs({SLOTS: 4}):
        raise KeyError
    assert raised.value.__notes__ == [f"knobs({{'{SLOTS}': 4}})"]


def test_seeds_draw_every_value_and_also_none():
    draws = [draw(seed, ENGINE) for seed in range(60)]
    assert {} in draws
    assert {item for drawn in draws for item in drawn.items()} == {
        (name, value) for name, values in ENGINE.items() for value in values
    }
    assert all(draw(seed, {SLOTS: ENGINE[SLOTS]}).get(SLOTS) == drawn.get(SLOTS) for seed, drawn in enumerate(draws))
