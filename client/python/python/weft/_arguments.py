"""Arguments as people pass them. Nothing is recorded that differs from what was given."""

import errno
import os
from collections.abc import Iterable, Mapping
from typing import Any, SupportsFloat

from weft.errors import InvalidError

Tags = Iterable[object] | Mapping[str, object]


def tag_list(given: Tags | None) -> list[str]:
    """One text is one tag, and each item of a mapping is `KEY=VALUE`."""
    if isinstance(given, Mapping):
        return [f"{name}={value}" for name, value in given.items()]
    return ["=".join(map(str, each)) if isinstance(each, tuple) else str(each) for each in one_or_many(given)]


def one_or_many(given: Any) -> list[Any]:
    """One value stands for a list of one, and not for its letters or its keys."""
    if given is None:
        return []
    is_one = isinstance(given, str | bytes | os.PathLike | Mapping) or not isinstance(given, Iterable)
    return [os.fsdecode(each) if isinstance(each, bytes) else each for each in ([given] if is_one else given)]


def param_texts(given: Mapping[str, object] | None) -> dict[str, str]:
    return {str(name): _text(value) for name, value in (given or {}).items()}


def _text(value: Any) -> str:
    # The text of a long array leaves out its middle.
    return str(value.tolist() if getattr(value, "ndim", 0) and hasattr(value, "tolist") else value)


def metric_numbers(given: Mapping[str, SupportsFloat] | None) -> dict[str, float]:
    return {str(name): _number(name, value) for name, value in (given or {}).items()}


def _number(name: str, value: SupportsFloat) -> float:
    try:
        return float(value)
    except (TypeError, ValueError):
        raise InvalidError(errno.EINVAL, f"the metric {name} is not a number: {value!r}") from None
