"""Starts the recorder in every Python process of a scenario."""

from tests.crash.syncs import recorder

recorder.start()
