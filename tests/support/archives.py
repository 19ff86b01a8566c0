"""Unpacks the archives in tests/data."""

import tarfile


def extract(path, into):
    with tarfile.open(path) as archive:
        archive.extractall(into)
