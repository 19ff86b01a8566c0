"""The set of replicas on one store: finding, starting, stopping and measuring them. Read `replicas.py` first."""
