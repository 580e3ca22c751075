"""Progress bars for long transfers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_DELAY_SECONDS = 1


def bar_options(label: str, show: bool = True) -> dict[str, Any]:
    """tqdm's options for a bar that appears after a second, and only on a terminal or in a notebook."""
    units = {"unit": "B", "unit_scale": True, "unit_divisor": 1024}
    return {"desc": label, "delay": _DELAY_SECONDS, "leave": False, "disable": None if show else True, **units}


@contextmanager
def progress_bar(label: str, show: bool) -> Iterator[Callable[[int, int], None]]:
    """Yields a function that takes the bytes done and the total."""
    # Importing it takes long in a notebook.
    from tqdm.auto import tqdm

    with tqdm(**bar_options(label, show)) as bar:

        def report(done: int, total: int) -> None:
            bar.total = total
            bar.update(done - bar.n)

        yield report
