"""Progress and problems go to stderr; what was copied, or the JSON result, goes to stdout."""

import contextlib
import json
import re
import sys
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, Literal

PROGRESS_S = 5

Outcome = Literal["skipped", "failed", "different"]


class Fatal(Exception):
    """All further objects would fail in the same way."""


class Report:
    def __init__(self, as_json: bool) -> None:
        self.as_json = as_json
        self.counts = {"copied": 0, "compared": 0}
        self.problems: dict[Outcome, list[dict[str, str]]] = {"skipped": [], "failed": [], "different": []}
        # Weft's id for each old one.
        self.experiments: dict[str, str] = {}

    def add(self, outcome: Outcome, what: str, why: str) -> None:
        entry = {"object": what, "reason": without_login(why)}
        self.problems[outcome].append(entry)
        print(f"{outcome}: {what}: {entry['reason']}", file=sys.stderr)

    def copied(self, what: str) -> None:
        self.counts["copied"] += 1
        if not self.as_json:
            print(f"{what} is copied", flush=True)

    def compare(self, what: str, old: dict[str, Any], new: dict[str, Any] | None) -> None:
        self.counts["compared"] += 1
        if new is None:
            self.add("different", what, "it is missing in Weft")
        elif found := list(differences(old, new)):
            self.add("different", what, ", ".join(found))

    @contextlib.contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """One bad object does not end the import. Each artifact store has its own exceptions."""
        try:
            yield
        except Fatal:
            raise
        except Exception as error:
            self.add("failed", what, str(error) or repr(error))

    def each(self, verb: str, kind: str, names: Collection[str], step: Callable[[str], None]) -> None:
        shown = time.monotonic()
        for done, name in enumerate(names, 1):
            with self.attempt(f"{kind} {name}"):
                step(name)
            if done == len(names) or time.monotonic() - shown > PROGRESS_S:
                print(f"{verb} {kind}s: {done} of {len(names)}", file=sys.stderr)
                shown = time.monotonic()

    def finish(self) -> int:
        is_equal = not self.problems["failed"] and not self.problems["different"]
        lists = {str(name): entries for name, entries in self.problems.items()}
        if self.as_json:
            print(json.dumps({"equal": is_equal, **self.counts, **lists, "experiments": self.experiments}))

        counts = self.counts | {name: len(entries) for name, entries in lists.items()}
        verdict = "the servers match" if is_equal else "the import is incomplete"
        print(f"{verdict}: " + ", ".join(f"{count} {name}" for name, count in counts.items()), file=sys.stderr)
        return 0 if is_equal else 1


def differences(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for key in sorted(old.keys() | new.keys()):
        if isinstance(old.get(key), dict) and isinstance(new.get(key), dict):
            yield from (f"{key}/{inner}" for inner in differences(old[key], new[key]))
        elif old.get(key) != new.get(key):
            yield key


def without_login(text: str) -> str:
    return re.sub(r"://[^/\s]*@", "://", text)
