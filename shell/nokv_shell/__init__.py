"""The interactive shell: the commands of `nokv` on one target, with completion, a pager and transactions.

Owns: what is typed and what is shown. Does not own: the commands, which it finds in `nokv.cli`. Read `session.py`
first. Only `terminal.py` and `completer.py` know a prompt.
"""
