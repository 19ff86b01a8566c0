"""The records that mirror protobuf messages have those messages' fields."""

import msgspec
import pytest

import nokv
from nokv.admin.maintenance import reports
from nokv.engine.tools.inspect import table_properties
from nokv.engine.tools.reports import TableReport
from nokv.env.files import OsFiles
from nokv.pb import coordinator_pb2, root_pb2

STATUS = coordinator_pb2.CoordinatorStatusResponse.DESCRIPTOR
ROOT = root_pb2.RootStatusResponse.DESCRIPTOR


def part(message, field):
    return message.fields_by_name[field].message_type


MIRRORS = {
    reports.CoordinatorStatus: STATUS,
    reports.LeaseRow: part(STATUS, "lease"),
    reports.ViewRow: part(STATUS, "view"),
    reports.RootStatus: ROOT,
    reports.Token: part(ROOT, "last"),
    reports.Release: part(ROOT, "release"),
    reports.RootPeer: part(ROOT, "roots"),
    reports.RootMember: part(ROOT, "members"),
}


@pytest.mark.parametrize("record", MIRRORS)
def test_a_record_has_the_fields_of_its_message(record):
    added = {"address", "error"} if "error" in record.__annotations__ else set()
    assert record.__annotations__.keys() == {*MIRRORS[record].fields_by_name, *added}


def test_the_properties_of_a_table_have_their_declared_type(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put(b"key", b"value", ttl_ms=60_000)
        db.flush()
    found = table_properties(OsFiles(), str(next(tmp_path.rglob("*.sst"))))
    assert msgspec.convert(found, TableReport).keys() == found.keys()
