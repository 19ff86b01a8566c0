"""The path of a client's request from the service to the queue of its replica. Read `admission.py` first."""
