"""A live web page about a cluster's health, load and three planes.

`client.py` repeats `nokv status`, and `model.py` turns the results into the data for the page. `tokens.py` and
`service.py` control who may see it and run drills. The page itself is in `static/`, as plain JavaScript modules without
a build step. The drills are in `nokv.local.drills`. The dashboard keeps no durable state. Start with `model.py`.
"""
