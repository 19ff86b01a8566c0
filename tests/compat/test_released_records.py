"""The members.json and the typed arrays that release 0.9.0 wrote are read. tests/adapters reads its adapters' rows."""

from pathlib import Path

import numpy

import nokv
from nokv.rpc.folder import Members, Standing, read_members
from tests.support.archives import extract

RELEASE = Path(__file__).parents[1] / "data/released/61831c5a"


def test_a_folder_still_knows_its_cluster():
    roots = {1: "10.0.0.1:2380", 4: "db4.example:2380"}
    coordinators = ("10.0.0.1:2379", "[fd00::4]:2379")
    assert read_members(RELEASE) == Members("5f0c2a9e7b314d68a1c3e5f7092b4d6e", coordinators, roots, Standing.JOINS)


def test_arrays_keep_their_type_and_shape(tmp_path):
    arrays = {
        "embedding": numpy.arange(768, dtype="float32") / 7,
        "columns first": numpy.asfortranarray(numpy.arange(12, dtype=">i2").reshape(3, 4)),
        "no dimensions": numpy.array(True),
        "empty": numpy.zeros((0, 3)),
        "days": numpy.array(["2027-01-05", "1969-12-31"], dtype="datetime64[D]"),
        "table": numpy.array([("ada", 1.5), ("bö", -2)], dtype=[("name", "U3"), ("score", "f8")]),
    }
    extract(RELEASE / "records.tar.xz", tmp_path)
    with nokv.open(tmp_path / "records") as db:
        found = dict(db.family("arrays").typed(key=str, value=numpy.ndarray).scan())
    assert found.keys() == arrays.keys()
    for name, array in arrays.items():
        assert found[name].dtype == array.dtype and numpy.array_equal(found[name], array), name
