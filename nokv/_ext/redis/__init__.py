"""The compiled parts of the Redis gateway: the protocol, numbers and patterns, and the commonest commands."""
