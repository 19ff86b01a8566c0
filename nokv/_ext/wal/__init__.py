"""Encoding and decoding of the write-ahead log. The format is described in docs/internals/formats/wal.md."""
