"""Shares, and requests for the right to read under a policy."""

import json
import warnings
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from weft import _native
from weft._settings import Path, Settings


@dataclass(frozen=True)
class AccessRequest:
    """A request. Its `state` is `pending`, `approved`, `denied`, `revoked` or `expired`.

    One of the `kind` `proposal` asks to point the `alias` of `path` to `version`, and has no policy.
    One of the `kind` `lift` asks to lift the `policy` that `path` has inherited from `input`.
    """

    id: int
    user: str
    path: str
    policy: str
    reason: str
    duration: timedelta
    state: str
    created: datetime
    decided_by: str | None
    expires: datetime | None
    kind: str = "access"
    alias: str | None = None
    version: int | None = None
    input: str | None = None


@dataclass(frozen=True)
class Explanation:
    """Whether an access is allowed, and the rule that decides it. It is true if the access is allowed."""

    allowed: bool
    reason: str

    def __bool__(self) -> bool:
        return self.allowed


@dataclass(frozen=True)
class Sharing:
    """How a path is shared. `shares` maps `g:GROUP` and `u:USER` to `read` or `write`."""

    owner: str
    shares: dict[str, str]
    public: bool


class Access:
    """Shares, your requests, and those that you may decide."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    @property
    def _native(self) -> _native.Governance:
        return _native.Governance(self._settings.connection())

    def explain(self, path: Path, *, user: str | None = None, write: bool = False) -> Explanation:
        """Whether you may read or write a path. The roles `admin` and `governance` may ask about another `user`."""
        return Explanation(*self._native.explain(self._settings.path(path), user, write))

    def share(self, path: Path, grantee: str, *, write: bool = False) -> None:
        """Shares a tree with `g:GROUP` or `u:USER`. Warns of what may still deny the access."""
        for warning in self._native.share(self._settings.path(path), grantee, write):
            warnings.warn(warning, stacklevel=2)

    def unshare(self, path: Path, grantee: str) -> None:
        """Ends a share, or closes a tree to `others`. Warns of what still grants access."""
        for warning in self._native.unshare(self._settings.path(path), grantee):
            warnings.warn(warning, stacklevel=2)

    def sharing(self, path: Path) -> Sharing:
        """The owner and the shares of a path."""
        found = json.loads(self._native.sharing(self._settings.path(path)))
        shares = {each["with"]: "write" if each["write"] else "read" for each in found["shares"]}
        return Sharing(found["owner"], shares, found["public"])

    def request(self, path: Path, reason: str, *, duration: timedelta = timedelta(days=30)) -> AccessRequest:
        """Asks to read a path. If several policies deny that, each gets a request, and `requests` lists the others."""
        return _request(json.loads(self._native.request(self._settings.path(path), reason, duration))[0])

    def lift(self, policy: str, path: Path, reason: str) -> list[str]:
        """Lifts an inherited policy from `PATH@VERSION`, as its approver. Returns the policies that still govern it."""
        return self._native.lift(policy, self._settings.path(path), reason)

    def request_lift(self, policy: str, path: Path, reason: str) -> AccessRequest:
        """Asks the approvers of an inherited policy to lift it from `PATH@VERSION`."""
        return _request(json.loads(self._native.request_lift(policy, self._settings.path(path), reason)))

    def requests(self) -> list[AccessRequest]:
        """The requests that you made, may decide or govern, oldest first."""
        return [_request(each) for each in json.loads(self._native.requests())]

    def approve(self, id: int) -> AccessRequest:
        """Grants a request, or moves the alias of a proposal. Only its approvers may, and never its author."""
        return _request(json.loads(self._native.approve(id)))

    def deny(self, id: int) -> AccessRequest:
        """Refuses a request."""
        return _request(json.loads(self._native.deny(id)))

    def revoke(self, id: int) -> AccessRequest:
        """Ends a grant early, or withdraws a request."""
        return _request(json.loads(self._native.revoke(id)))


def _request(fields: dict[str, Any]) -> AccessRequest:
    fields["duration"] = timedelta(seconds=fields.pop("seconds"))
    for name in ("created", "expires"):
        seconds = fields.pop(f"{name}_at")
        fields[name] = None if seconds is None else datetime.fromtimestamp(seconds, UTC)
    fields.pop("digest", None)
    fields.pop("may_decide", None)
    return AccessRequest(**fields)
