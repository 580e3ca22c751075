"""Sixteen writers commit through two gateways, of which one is killed."""

import collections
import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import requests
from conftest import wait_until
from lake import Lake, create, numbers, rows
from pyiceberg import exceptions

WRITERS = 16
COMMITS = int(os.environ.get("WEFT_ROUNDS", 2))


def test_no_acknowledged_commit_is_lost_or_doubled():
    acknowledged, unknown = [], []
    counter = itertools.count()
    is_killed = threading.Event()

    with Lake() as survivor, Lake() as victim:
        name, catalog = survivor.warehouse()
        create(catalog, properties={"commit.retry.num-retries": "0"})

        def write(nth):
            lake = [survivor, victim][nth % 2]
            left = COMMITS
            while left or not is_killed.is_set() or lake is victim:
                number = next(counter)
                try:
                    table = lake.catalog(name).load_table("sales.orders")
                    # Files go through the survivor, since the SDK would retry a dead gateway for minutes.
                    table.io = survivor_io
                    table.append(rows(number))
                except (exceptions.CommitFailedException, exceptions.ValidationException):
                    continue
                except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError):
                    assert lake is victim
                    unknown.append(number)
                    lake = survivor
                    continue
                acknowledged.append(number)
                left = max(left - 1, 0)

        survivor_io = catalog.load_table("sales.orders").io
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(write, nth) for nth in range(WRITERS)]
            try:
                wait_until(lambda: len(acknowledged) >= WRITERS * COMMITS // 4 or any(it.done() for it in writers), 600)
            finally:
                victim.process.kill()
                is_killed.set()
            for writer in writers:
                writer.result()

        found = collections.Counter(numbers(catalog.load_table("sales.orders")))
        assert set(found.values()) == {1} and len(unknown) == WRITERS // 2
        assert set(acknowledged) <= set(found) <= set(acknowledged + unknown)
