"""Unpacks the archives in tests/data."""

import tarfile


def extract(path, into):
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has filters from 3.11.4 on.
        archive.extractall(into)
