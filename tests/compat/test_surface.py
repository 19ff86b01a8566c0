"""The names, parameters and flags that the previous release has documented still exist, or the changelog names them."""

import json
import re

from tests.compat.surface import ROOT, broken, documented, surface
from tests.support.releases import PREVIOUS, RELEASES

RELEASED = json.loads((ROOT / "tests/data/released" / RELEASES[PREVIOUS] / "surface.json").read_text())


def test_the_changelog_names_each_documented_name_that_has_gone():
    newest_section = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    announced = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`[^`]+`", newest_section))))
    names = {line: re.search(r"([\w-]+) (is|has|must|takes) ", line)[1] for line in broken(RELEASED, surface())}
    assert [line for line, name in names.items() if name not in announced] == []


def test_only_documented_names_are_kept_and_a_missing_one_is_found():
    kept = documented(RELEASED, {"DB", "get", "scan", "--limit"})
    assert kept["modules"]["nokv"].keys() == {"DB"} and kept["cli"]["commands"]["scan"]["options"] == ["--limit"]
    fewer = documented(RELEASED, {"DB", "scan"})
    assert broken(kept, fewer) == [
        "nokv.DB.get is gone",
        "nokv.compat.plyvel.DB.get is gone",
        "nokv get is gone",
        "nokv scan --limit is gone",
    ]
