"""The members of a shared directory agree on the indexes, even if a process dies before it has announced a drop."""

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from tests.support.declared import declare_people, fill


def test_an_index_stops_answering_before_a_new_member_stops_keeping_it(memory_path, monkeypatch):
    def die(*_arguments, **_options):
        raise KeyboardInterrupt

    with nokv.open(memory_path, shared=True) as reader:
        cities = fill(reader).index("city")
        with nokv.open(memory_path, shared=True) as dropper, pytest.raises(KeyboardInterrupt):
            people = declare_people(dropper)
            monkeypatch.setattr(dropper, "_announce", die)
            people.drop_index("city")
        with nokv.open(memory_path, shared=True) as writer:
            writer.family("people").delete(encode_int(3))
        with pytest.raises(nokv.NotFound):
            cities.count(prefix="Oslo")
