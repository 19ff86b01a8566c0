"""The list of public names, their agreement between the kinds of handles, and the examples of the reference."""

import inspect

import msgspec
import pytest

import nokv
import nokv.aio
from nokv import api
from nokv.client import AsyncClusterClient, ClusterClient, blocking
from nokv.client.txn.transaction import AsyncClusterTransaction
from scripts.dev import reference

READS = "count get get_many scan typed"
MAPPING = f"{READS} items iterator keys values"
WRITES = "clear delete delete_many delete_range increment pop popitem put put_many setdefault touch ttl"
KEYSPACE = f"{MAPPING} {WRITES} compact get_versioned update watch"
PUBLIC = {
    "db": f"""{KEYSPACE} check checkpoint close closed declare drop_family durability export_sst families family flush
        ingest_sst mode passed path refresh run sequence snapshot stats sync table_bytes transaction verify watch
        write write_batch write_if""",
    "family": f"{KEYSPACE} id name",
    "snapshot": f"{MAPPING} close closed family sequence",
    "transaction": f"{READS} {WRITES} closed commit family keys outside rollback sequence",
    "typed": f"""{WRITES} count get get_many scan items keys values close family get_versioned update watch within raw
        key_bytes value_bytes value_of pair_of add patch index drop_index summary columns""",
}


@pytest.mark.parametrize("shared", [False, True])
def test_the_public_names(tmp_path, shared):
    """A name on this list is a promise to users. A new internal one begins with an underscore."""
    with nokv.open(tmp_path, families=["f"], shared=shared) as db, db.snapshot() as snapshot, db.transaction() as txn:
        handles = [db, db.family("f"), snapshot, txn, db.typed(key=str, value=str)]
        for (kind, names), handle in zip(PUBLIC.items(), handles, strict=True):
            assert {name for name in object.__dir__(handle) if not name.startswith("_")} == set(names.split()), kind


IMPLEMENTATIONS = {
    api.Store: [nokv.DB, ClusterClient],
    api.Keyspace: [nokv.Family, blocking.ClusterFamily],
    api.Reader: [nokv.Snapshot, blocking.ClusterSnapshot],
    api.Transaction: [nokv.Transaction, blocking.ClusterTransaction],
    api.AsyncStore: [nokv.aio.AsyncDB, AsyncClusterClient],
    api.AsyncKeyspace: [nokv.aio.AsyncFamily],
    api.AsyncTransaction: [nokv.aio.AsyncTransaction, AsyncClusterTransaction],
}


def keywords(function):
    return {p.name for p in inspect.signature(function).parameters.values() if p.kind is p.KEYWORD_ONLY}


@pytest.mark.parametrize("protocol", IMPLEMENTATIONS)
def test_every_handle_has_the_methods_and_options_of_its_protocol(protocol):
    for name in (name for name in dir(protocol) if not name.startswith("_")):
        for kind in IMPLEMENTATIONS[protocol]:
            inspect.signature(getattr(kind, name)).bind_partial(**dict.fromkeys(keywords(getattr(protocol, name))))


def test_stats_have_their_declared_type(tmp_path):
    for options in ({}, {"shared": True}, {"read_only": True}):
        with nokv.open(tmp_path, **options) as db:
            assert msgspec.convert(db.stats(), api.Stats).keys() == db.stats().keys()


def test_every_method_of_the_reference_has_a_description_and_an_example():
    entries = reference.entries()
    assert [entry.name for entry in entries if entry.is_callable and reference.example_for(entry) is None] == []
    assert [entry.name for entry in entries if entry.is_callable and not reference.description(entry)] == []
    assert reference.EXAMPLES.keys() <= {entry.name for entry in entries}


def test_the_reference_shows_types_the_unit_of_ttl_and_related_methods():
    page = reference.pages()["embedded.md"]
    for name in ("DB.put", "Family.put", "Typed.put", "Typed.put_many"):
        entry = page.partition(f"### `{name}()`")[2].partition("\n#")[0]
        assert "sync: bool | None" in entry and reference.TTL_WARNING in entry and "See also" in entry, name
    assert "uint64" not in page


@pytest.mark.parametrize("name", reference.example_names(cluster=False))
def test_an_example(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    reference.run_example(name)
