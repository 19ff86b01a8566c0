"""The command line as a member of a shared directory. Unlike the other tests here, this one needs an extra."""

import subprocess
import sys

from tests.unit.engine.shared.processes import ENVIRONMENT, both_maintainers


@both_maintainers
def test_commands_work_beside_the_members(join, path):
    def command(*words):
        line = [sys.executable, "-m", "nokv.cli", *words, "--workdir", str(path)]
        return subprocess.run(line, env=ENVIRONMENT, stdout=subprocess.PIPE, check=True).stdout

    db = join()
    command("put", "a", "from the command")
    db.put(b"b", db[b"a"])
    assert b"from the command" in command("get", "b")
