"""The asyncio, blocking and typed forms of the store methods are generated from `nokv.api`."""

import ast
import re

import pytest

import nokv
from nokv.api.view_codecs import codecs_for
from scripts.dev import gen_api

PROTOCOLS = (gen_api.ROOT / gen_api.PROTOCOLS).read_text()


def stale(sources):
    def meaning(source):
        return ast.dump(ast.parse(source))

    return {path for path, text in sources.items() if meaning(text) != meaning((gen_api.ROOT / path).read_text())}


def with_method(declaration):
    """Return the protocols with one more method in `Keyspace`."""
    return PROTOCOLS.replace("    def get_versioned(", f"    {declaration}: ...\n\n    def get_versioned(", 1)


def test_the_forms_are_up_to_date():
    assert not stale(gen_api.generate(PROTOCOLS)), "run python scripts/dev/gen_api.py"


@pytest.mark.long(ci=True)
def test_a_new_method_reaches_every_form(monkeypatch, tmp_path):
    """`first` is implemented like `popitem`, without the other forms."""
    implemented = gen_api._implemented

    def renamed(path, name):
        method = implemented(path, "popitem" if name == "first" else name)
        method.whole.name = name
        return method

    monkeypatch.setattr(gen_api, "_implemented", renamed)
    sources = gen_api.generate(with_method("def first(self) -> tuple[Key, Value]"))
    assert {path for path, text in sources.items() if re.search(r"def first\(|first = ", text)} == stale(sources)
    assert stale(sources) == {
        "nokv/api/protocols.py",
        "nokv/api/typed.py",
        "nokv/api/async_typed.py",
        "nokv/aio/handles.py",
        "nokv/client/blocking.py",
    }

    module = {"__name__": "generated"}
    exec(sources["nokv/api/typed.py"], module)  # noqa: S102
    monkeypatch.setattr(nokv.DB, "first", lambda db: next(db.scan()), raising=False)
    with nokv.open(tmp_path) as db:
        view = module["Typed"](db, codecs_for(db, (str, int), float))
        view.put_many({("a", 2): 0.5, ("a", -1): 1.5})
        assert view.first() == (("a", -1), 1.5)


def test_a_result_that_a_typed_view_cannot_decode_is_refused():
    with pytest.raises(ValueError, match=r"cannot decode set\[Key\]"):
        gen_api.generate(with_method("def known(self) -> set[Key]"))
