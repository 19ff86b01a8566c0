"""Types lines into a running shell."""

import re

from tests.support.terminal import PROMPT


def typed(text: str) -> list[str]:
    return re.findall(rf"(?m)^{PROMPT} .*", re.sub(r"store-\d", "store", text))
