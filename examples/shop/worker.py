"""The job worker, which bills the orders. Any number of them may run, and may be killed at any time.

SHOP_DB=file:data python worker.py
"""

import logging
import os
import time

from shop import Shop

import nokv


def work(shop: Shop) -> None:
    with shop.unbilled.watch() as changes:  # Watch before the first look, so that no new job is missed.
        while True:
            while shop.bill_one():
                continue
            next(change for change in changes if change.kind == "put")


if __name__ == "__main__":
    db = nokv.connect(os.environ["SHOP_DB"], shared=True)
    while True:
        try:
            work(Shop(db))
        except (nokv.Unavailable, nokv.RetryError) as error:  # The queue shows whether the last job was done.
            logging.warning("starting again after: %s", error)
            time.sleep(1)
