"""Keeps a reader that lists the files of an alias, and then opens them, from mixing two versions.

Listings keep the alias in their names, since pyarrow requires that. So the file system remembers which version it has
listed, and refuses to open a file through an alias that has moved since.
"""

import errno
import re
from collections.abc import Callable

_ALIAS = re.compile(r"/@[A-Za-z][\w.-]*(?=/|$)", re.ASCII)

# The directory of a version, by the path of an alias.
Versions = dict[str, str]


def resolve(name: str, read_link: Callable[[str], str], known: Versions) -> tuple[str, str] | None:
    """The first alias in a path, and the directory of its version. It is read only if `known` lacks it."""
    for match in _ALIAS.finditer(name):
        alias = name[: match.end()]
        if alias not in known:
            try:
                target = read_link(alias)
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENOTDIR):
                    raise
                continue
            if not target.isdecimal():
                continue
            known[alias] = f"{name[: match.start()]}/{target}"
        return alias, known[alias]
    return None


def moved(name: str, listed: str, now: str) -> OSError:
    why = (
        f"its alias has moved from {listed} to {now} since it was listed. Read from a fixed version such as "
        "`release.url`, or call `fs.invalidate_cache()` to go on with the new one"
    )
    return OSError(errno.ESTALE, why, name)
