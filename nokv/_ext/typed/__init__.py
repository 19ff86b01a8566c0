"""The compiled codecs of typed views. They need nothing from the engine, so clients of a cluster use them too.

`parts.pyx` has the ordered encoding of keys. `rows.pyx` applies a view's codecs to rows, lists and scans. `shapes.pyx`
recognizes the records that JSON is known to preserve. `kinds.pyx` and `fields.pyx` read
fields, `entries.pyx` keeps indexes, and `queries.pyx` reads them. Read `rows.pyx` first.
"""
