"""Publish and subscribe. Pure.

A *topic* is one byte for its kind (CHANNEL, PATTERN or SHARD), followed by the name of a channel or by a pattern. On a
cluster, the `Relay` knows the topics that have subscribers at the other gateways, the *peers*.
"""

from nokv._ext.redis.replies import Push
from nokv._ext.redis.text import matches
from nokv.gateways.redis.core.call import NO_REPLY, Call, Reply
from nokv.gateways.redis.core.client import Client
from nokv.gateways.redis.core.relay import Relay
from nokv.gateways.redis.core.subscriptions import CHANNEL, PATTERN, SHARD
from nokv.gateways.redis.core.table import Family, wrong_arity

family = Family("pubsub")

_FLAGS = "pubsub no_multi subscribed"
_LETTERS = {CHANNEL: b"", PATTERN: b"p", SHARD: b"s"}  # the first letter of a confirmation, as in `psubscribe`


@family.on_connection("SUBSCRIBE channel [channel ...]", _FLAGS, kind=CHANNEL)
@family.on_connection("PSUBSCRIBE pattern [pattern ...]", _FLAGS, kind=PATTERN)
@family.on_connection("SSUBSCRIBE channel [channel ...]", _FLAGS, kind=SHARD)
def subscribe(client: Client, *names: bytes, kind: bytes) -> Reply:
    for name in names:
        client.topics.setdefault(kind, {})[name] = None
        client.server.state.subscriptions.add(kind + name, client)
        _confirm(client, kind, b"subscribe", name)
    client.announce([kind + name for name in names])
    return NO_REPLY


@family.on_connection("UNSUBSCRIBE [channel ...]", _FLAGS, kind=CHANNEL)
@family.on_connection("PUNSUBSCRIBE [pattern ...]", _FLAGS, kind=PATTERN)
@family.on_connection("SUNSUBSCRIBE [channel ...]", _FLAGS, kind=SHARD)
def unsubscribe(client: Client, *names: bytes, kind: bytes) -> Reply:
    own, left = client.topics.get(kind, {}), []
    if not names and not own:
        _confirm(client, kind, b"unsubscribe", name=None)
    for name in names or list(own):
        if name in own:
            del own[name]
            client.server.state.subscriptions.remove(kind + name, client)
            left.append(kind + name)
        _confirm(client, kind, b"unsubscribe", name)
    if not own:
        client.topics.pop(kind, None)
    client.announce(left)
    return NO_REPLY


def _confirm(client: Client, kind: bytes, what: bytes, name: bytes | None) -> None:
    """Confirm a change with the number of subscriptions. As in Redis, shard channels are counted separately."""
    is_shard = kind == SHARD
    count = sum(len(names) for other, names in client.topics.items() if (other == SHARD) == is_shard)
    client.output.add(Push([_LETTERS[kind] + what, name, count]))


@family.declare("PUBLISH channel message", "pubsub may_replicate", kind=CHANNEL)
@family.declare("SPUBLISH channel message", "pubsub may_replicate", kind=SHARD)
def publish(call: Call, channel: bytes, message: bytes, *, kind: bytes) -> Reply:
    return call.publish(kind + channel, message)


@family.declare("PUBSUB|CHANNELS [pattern]", "pubsub", kind=CHANNEL)
@family.declare("PUBSUB|SHARDCHANNELS [pattern]", "pubsub", kind=SHARD)
def channels(call: Call, pattern: bytes = b"*", *more: bytes, kind: bytes) -> list[bytes]:
    if more:
        raise wrong_arity(call.command.name)
    relay = Relay(call, call.state)
    topics = set(call.state.subscriptions.listeners).union(*(relay.topics(peer, kind) for peer in relay.peers()))
    return sorted(topic[1:] for topic in topics if topic[:1] == kind and matches(pattern, topic[1:]))


@family.declare("PUBSUB|NUMPAT", "pubsub")
def numpat(call: Call) -> Reply:
    return len(channels(call, kind=PATTERN))


@family.declare("PUBSUB|NUMSUB [channel ...]", "pubsub", kind=CHANNEL)
@family.declare("PUBSUB|SHARDNUMSUB [channel ...]", "pubsub", kind=SHARD)
def numsub(call: Call, *names: bytes, kind: bytes) -> Reply:
    relay = Relay(call, call.state)
    replies: list[Reply] = []
    for name in names:
        topic = kind + name
        here = call.state.subscriptions.count(topic)
        elsewhere = sum(relay.count(peer, topic) for peer in relay.peers())
        replies += name, here + elsewhere
    return replies
