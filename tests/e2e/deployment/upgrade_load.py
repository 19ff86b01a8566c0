"""Clients that write and read until standard input ends. It runs with the previous release too.

    python upgrade_load.py PREFIX COORDINATORS TLS_DIR [transactions]

A client goes on until it has written WRITES_MIN keys or an error has occurred, however slow the machine is.
With `transactions`, the clients also increment two common counters in one transaction.
Prints one JSON document at the end: the number of writes and increments, every error, and the longest round.
"""

import json
import sys
import threading
import time
from functools import partial

import nokv

THREADS = 4
WRITES_MIN = 51
HAND_OVER_S = 15
"""The manual's timeout for transactions and scans, because earlier stores can be slow to find a new lease holder."""


def increment(txn) -> None:
    for key in (b"a counter", b"z counter"):
        txn.put(key, b"%d" % (int(txn.get(key) or 0) + 1))


def main() -> None:
    prefix, coordinators, tls_dir, *options = sys.argv[1:]
    done = threading.Event()
    increments = []
    found = {"written": {}, "errors": [], "longest_s": 0.0}

    def work(name: str) -> None:
        number = 0
        while not done.wait(0.005) or (number < WRITES_MIN and not found["errors"]):
            key, began = f"{name}/{number:08}".encode(), time.monotonic()
            try:
                db.put(key, key)
                assert db.get(key) == key
                if number % 20 == 0:  # a scan needs a timestamp, and so the control plane
                    patient.put_many([(b"a-" + key, key), (b"z-" + key, key)])
                    assert list(patient.scan(prefix=key)) == [(key, key)]
                    if options and name.endswith("-0"):
                        patient.run(increment)
                        increments.append(number)
                number += 1
            except Exception as error:
                found["errors"].append(f"{time.strftime('%X')} {key}: {error!r}")
            found["longest_s"] = max(found["longest_s"], time.monotonic() - began)
        found["written"][name] = number

    connect = partial(nokv.connect, coordinators.split(","), tls_dir=tls_dir or None)
    with connect() as db, connect(timeout_s=HAND_OVER_S) as patient:
        threads = [threading.Thread(target=work, args=(f"{prefix}-{number}",)) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        print("running", flush=True)
        sys.stdin.read()
        done.set()
        for thread in threads:
            thread.join()
    print(json.dumps({**found, "increments": len(increments)}))


if __name__ == "__main__":
    main()
