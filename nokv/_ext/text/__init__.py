"""The loops over bytes with which the commands print, export and import rows, a page at a time.

They handle ordinary cells only. The rules for all others, and every error, are in the Python modules that call them.
`printing.pyx` writes text, `parsing.pyx` reads it, `pages.pyx` groups rows, and `keyset.pyx` finds repeated keys.
Read `printing.pyx` first.
"""
