"""One live page that shows the three planes of a cluster.

Owns: asking every process several times a second (`client.py`), what the page is told (`board.py`), who may see it and
run drills (`tokens.py`, `service.py`), and the page itself (`static/`, plain modules without a build step). Does not
own: the drills (`nokv.local.drills`), nor any state that would be missed after a restart. Read `board.py` first.
"""
