"""Building and reading sorted string tables and value files. Read docs/internals/formats/sst.md, then `table.pyx`."""
