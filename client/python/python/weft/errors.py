"""The errors for which Python has no `OSError` subclass of its own."""

import errno


class ConflictError(OSError):
    """A condition such as `if_version` or `expect` does not hold, or the object is in use. Nothing was changed."""


class InvalidError(OSError, ValueError):
    """An argument or the input is unacceptable. Nothing was changed."""


def _from_errno(code: int, message: str, path: str | None) -> OSError:
    # `OSError` itself picks subclasses such as `FileNotFoundError`.
    kind: type[OSError] = {errno.EBUSY: ConflictError, errno.EINVAL: InvalidError}.get(code, OSError)
    return kind(code, message) if path is None else kind(code, message, path)
