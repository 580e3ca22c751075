"""Transactions that cover every file that their thread writes.

In fsspec a transaction belongs to one instance of a file system, and a URL may lead to any other.
"""

import os
import tempfile
import threading
from collections.abc import Callable
from typing import Any

from fsspec.transaction import Transaction

from weft import _native

_STEP_BYTES = 8 << 20
_begun = threading.local()


class WeftTransaction(Transaction):  # type: ignore[misc]
    def start(self) -> None:
        super().start()
        _begun.transactions = [*_open_transactions(), self]


class DeferredAppend:
    """Stands in for the writer of an append, and keeps the data on this machine until its transaction ends."""

    def __init__(self, open_writer: Callable[[], _native.Writer]) -> None:
        self._open_writer = open_writer
        self._spool = tempfile.SpooledTemporaryFile(_STEP_BYTES)

    def write(self, data: bytes) -> None:
        self._spool.write(data)

    def flush(self) -> None:
        self._spool.flush()

    def commit(self) -> None:
        with self._spool:
            writer = self._open_writer()
            self._spool.seek(0)
            while data := self._spool.read(_STEP_BYTES):
                writer.write(data)
            writer.commit()

    def discard(self) -> None:
        self._spool.close()


def current_transaction() -> WeftTransaction | None:
    """The innermost open transaction of this thread."""
    return next(reversed(_open_transactions()), None)


def _open_transactions() -> list[WeftTransaction]:
    def is_open(each: Any) -> bool:
        return each.fs is not None and each.fs._intrans and each.fs._transaction is each

    return [each for each in getattr(_begun, "transactions", []) if is_open(each)]


def _forget() -> None:
    _begun.transactions = []


os.register_at_fork(after_in_child=_forget)
