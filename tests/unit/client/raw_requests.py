"""Sends a store requests that the public methods would refuse."""

from tests.sim.cluster.stage import A


async def send(db, commands, *, write=True, read_ts=0, key_regions=()):
    """Send a request once, without the checks of the public methods."""
    sender = db.backend.sender
    while sender.cache.find(A) is None:  # a refusal has invalidated the route
        await db.get(A)
    timestamp = {"seen_ts" if write else "read_ts": read_ts}
    options = {**timestamp, "key_regions": key_regions, "deadline": sender.deadlines.deadline(None)}
    return await sender.attempt(sender.cache.find(A), commands, write=write, **options)
