"""The objects that commands use: the `Call`, the command table, the client, and the state of the gateway.

Read `call.py` first.
"""
