"""Reads the rows of a store, and of its restored backup."""

import shutil

import nokv
from nokv.backup.restore import restore
from nokv.backup.transfer.directory import DirectoryRows


def rows_of(db):
    return {name: list(DirectoryRows(db, name).rows()) for name in db.families()}


def restored(place, backup):
    target = place.parent / "restored"
    restore(place, target, backup.id)
    with nokv.open(target, read_only=True) as db:
        found = rows_of(db)
    shutil.rmtree(target)
    return found
