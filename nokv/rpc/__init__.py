"""Connections between processes: gRPC servers and channels, TLS, access control and the encoding of errors.

Every channel, port and credential is created in this package. The services themselves are defined elsewhere.

Read `tls.py` first, which loads and reloads a `--tls-dir` and explains refused connections, and then `transport.py`.
`certificates.py` issues certificates. `roles.py` and `access.py` decide which role may make which call. `errors.py` and
`regions.py` convert errors and regions for the wire, and `callers.py` finds a service's leader. `listeners.py` opens
the listening sockets of all servers, and `keyring.py` finds the certificate for a private local cluster.
"""
