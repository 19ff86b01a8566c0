"""Databases of each kind for the tests of commands, which name one with its `address`."""

from contextlib import contextmanager

import nokv
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from tests.unit.records.issues import INDEXES, Issue


class Place:
    """A directory, a shared directory that another handle keeps open, or a cluster."""

    def __init__(self, kind, request, path):
        self.kind = kind
        self.address = str(path)
        if kind == "cluster":
            self.address = f"nokv://{request.getfixturevalue('nokv_cluster')(stores=1).coordinators[0]}"
        elif kind == "shared":
            request.addfinalizer(nokv.open(path, shared=True).close)

    def open(self):
        if self.kind == "cluster":
            return nokv.connect(self.address, timeout_s=60)
        return nokv.open(self.address, shared=self.kind == "shared")

    @contextmanager
    def issues(self, name="issues", indexes=INDEXES):
        with self.open() as db:
            yield db.declare(name, key="id", value=Issue, indexes=indexes)

    def faults(self, name="issues"):
        """Return the differences between the indexes of a family and its records."""
        with self.open() as db:
            return finish(check_indexes(db, name))
