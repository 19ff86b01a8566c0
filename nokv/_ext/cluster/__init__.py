"""The cluster's codecs and loops: commands, Raft's messages, log and cycle, versions and the sweep of old ones.

`etcdwire.pyx` encodes the responses of the etcd server, and `etcdrows.pyx` builds the rows that it writes.

Read `command.pyx` first.
"""
