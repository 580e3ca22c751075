"""The fsspec file system behind `weft://` URLs."""

import contextlib
import errno
import os
import posixpath
import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from glob import has_magic
from typing import Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback, TqdmCallback
from fsspec.core import get_compression
from fsspec.spec import make_instance
from fsspec.utils import stringify_path

from weft import _aliases, _native
from weft._files import CachingReader, RawReader, Reader, Writer
from weft._progress import bar_options
from weft._settings import DEFAULT_TIMEOUT, Path, Settings, split_url
from weft._transactions import DeferredAppend, WeftTransaction, current_transaction
from weft._unwinding import check_text_options, is_unwinding
from weft._wrappers import wrap

_T = TypeVar("_T")


class WeftFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The files of a cluster, at `weft:///path` or `weft://CONTEXT/path`. The arguments are those of `weft.connect`.

    A written file appears whole when it is closed, and missing parent directories are created. Symlinks, and so
    aliases such as `@latest`, are followed. Listings are never cached. If an alias moves after this object has listed
    it, opening a file through it fails, and new listings give the paths of the new version.
    """

    protocol = "weft"
    root_marker = "/"
    transaction_type = WeftTransaction

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        credential: Path | None = None,
        timeout: float = DEFAULT_TIMEOUT,
        context: str | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self._settings = Settings.of(nodes, credential, timeout, context)
        self._listed: _aliases.Versions = {}
        # fsspec calls this on the class, to split a URL, and on the instance, which must refuse other clusters' URLs.
        self._strip_protocol = self._own_path  # type: ignore[method-assign]

    @property
    def _files(self) -> _native.Files:
        return _native.Files(self._settings.connection())

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        parts = split_url(stringify_path(path))[1].split("/")
        return "/" + "/".join(part for part in parts if part not in ("", "."))

    def _own_path(self, path: Any) -> Any:
        if isinstance(path, list):
            return [self._own_path(each) for each in path]
        return type(self)._strip_protocol(self._settings.without_context(stringify_path(path)))

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        context, _ = split_url(path)
        return {"context": context} if context else {}

    def unstrip_protocol(self, name: str) -> str:
        return self._settings.url(self._own_path(name))

    def info(self, path: Path, **kwargs: Any) -> dict[str, Any]:
        name = self._strip_protocol(path)
        return self._describe(name, self._files.stat(name, False))

    def _describe(self, name: str, stat: dict[str, Any]) -> dict[str, Any]:
        if stat["type"] != "link":
            return {"name": name, "islink": False, **stat}
        target = self._files.read_link(name)
        resolved = posixpath.normpath(posixpath.join(posixpath.dirname(name), target))
        # A link to a directory above it stays a link, so that a walk ends.
        if not name.startswith(resolved.rstrip("/") + "/"):
            try:
                stat = self._files.stat(name, True)
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
                    raise
        return {"name": name, "islink": True, "destination": target, **stat}

    def ls(self, path: Path, detail: bool = True, **kwargs: Any) -> list[Any]:
        name = self._strip_protocol(path)
        if posixpath.basename(name).startswith("@"):
            name = self._begin_listing(name, kwargs)

        alias, version = self._resolve(name, kwargs.get("_versions", {})) or ("", "")
        if alias and alias not in self._listed:
            self._listed[alias] = version
            # The next reader of a URL gets an object of its own.
            type(self)._cache.pop(self._fs_token, None)

        fixed = version + name[len(alias) :]
        try:
            entries = self._files.read_dir(fixed)
        except NotADirectoryError:
            entries = [(fixed, self._files.stat(fixed, False))]

        names = [alias + each[len(version) :] for each, _ in entries]
        if not detail:
            return names
        return [self._describe(*entry) | {"name": each} for each, entry in zip(names, entries, strict=True)]

    def walk(self, path: Path, maxdepth: int | None = None, topdown: bool = True, **kwargs: Any) -> Any:
        # The base class leaves out a directory that it fails to list, so an engine would read part of a dataset.
        kwargs.setdefault("on_error", _raise_unless_missing)
        return super().walk(self._begin_listing(path, kwargs), maxdepth, topdown, **kwargs)

    def find(
        self, path: Path, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **kwargs: Any
    ) -> Any:
        return super().find(self._begin_listing(path, kwargs), maxdepth, withdirs, detail, **kwargs)

    def glob(self, path: Path, maxdepth: int | None = None, **kwargs: Any) -> Any:
        slash = "/" if stringify_path(path).endswith("/") else ""
        return super().glob(self._begin_listing(path, kwargs) + slash, maxdepth, **kwargs)

    def expand_path(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> Any:
        # The top of a tree must be named like the entries below it.
        if recursive and self._listed:
            path = [self._begin_listing(each, {}) for each in (path if isinstance(path, list) else [path])]
        return super().expand_path(path, recursive, maxdepth, **kwargs)

    def invalidate_cache(self, path: Path | None = None) -> None:
        """Forgets which versions were listed. fsspec calls it with a path after each write, which changes nothing."""
        if path is None:
            self._listed.clear()
        super().invalidate_cache(path)

    def __reduce__(self) -> Any:
        # A worker opens the files that were listed here.
        options = self.storage_options | ({"skip_instance_cache": True} if self._listed else {})
        state = {"_listed": dict(self._listed)} if self._listed else None
        return make_instance, (type(self), self.storage_args, options), state

    def _resolve(self, name: str, known: _aliases.Versions) -> tuple[str, str] | None:
        return _aliases.resolve(name, self._files.read_link, known)

    def _begin_listing(self, path: Path, kwargs: dict[str, Any]) -> str:
        """The path to list. The base class passes `kwargs` down, so that one listing resolves each alias once."""
        name: str = self._strip_protocol(path)
        if "_versions" in kwargs:
            return name

        alias, version = self._resolve(name, kwargs.setdefault("_versions", {})) or ("", "")
        return name if self._listed.get(alias, version) == version else version + name[len(alias) :]

    def _to_read(self, path: Path) -> str:
        name: str = self._strip_protocol(path)
        alias, version = (self._resolve(name, {}) if self._listed else None) or ("", "")
        if alias not in self._listed:
            return name
        if self._listed[alias] != version:
            raise _aliases.moved(name, self._listed[alias], version)
        return version + name[len(alias) :]

    def _type(self, path: Path) -> str | None:
        # The base class takes any failure, such as an unreachable cluster, for a missing file.
        try:
            return str(self._files.stat(self._strip_protocol(path), True)["type"])
        except (FileNotFoundError, NotADirectoryError):
            return None

    def exists(self, path: Path, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def isdir(self, path: Path) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: Path) -> bool:
        return self._type(path) == "file"

    def created(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def mkdir(self, path: Path, create_parents: bool = True, **kwargs: Any) -> None:
        name = self._strip_protocol(path)
        if create_parents:
            self._files.create_dir(self._parent(name), True)
        self._files.create_dir(name, False)

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        if exist_ok:
            self._files.create_dir(self._strip_protocol(path), True)
        else:
            self.mkdir(path)

    def rmdir(self, path: Path) -> None:
        self._files.remove_dir(self._strip_protocol(path), False)

    def rm_file(self, path: Path) -> None:
        self._files.remove_file(self._strip_protocol(path))

    def rm(self, path: Path | list[Path], recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files, or with `recursive` trees. A symlink is removed, and never followed."""
        if maxdepth is not None:
            raise NotImplementedError("rm does not support maxdepth")
        for name in reversed(self._matches(path)):
            try:
                self._files.remove_file(name)
            except IsADirectoryError:
                self._files.remove_dir(name, recursive)

    def _matches(self, path: Path | list[Path]) -> list[str]:
        """The entries that paths or patterns name, without those that a pattern reaches through a symlink."""
        found = []
        for name in self._strip_protocol(path if isinstance(path, list) else [path]):
            # A name may contain the characters of a pattern.
            if not has_magic(name) or self.exists(name):
                found.append(name)
                continue
            base = posixpath.dirname(re.split(r"[*?[]", name)[0])
            matches = [match for match in self.glob(name) if not self._is_behind_link(match, base)]
            if not matches:
                raise FileNotFoundError(errno.ENOENT, "nothing matches", name)
            found += matches
        return found

    def _is_behind_link(self, name: str, base: str) -> bool:
        while len(name := posixpath.dirname(name)) > len(base):
            if self._files.stat(name, False)["type"] == "link":
                return True
        return False

    def _with_parents(self, name: str, create: Callable[[], _T]) -> _T:
        try:
            return create()
        except FileNotFoundError as error:
            if error.filename != name:
                raise
        self._files.create_dir(self._parent(name), True)
        return create()

    def cp_file(self, path1: Path, path2: Path, **kwargs: Any) -> None:
        """Copies a file. Within a volume no data moves."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.isdir(source):
            self._files.create_dir(target, True)
        else:
            self._with_parents(target, lambda: self._files.copy(self._to_read(source), target))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        """Moves files and whole trees, atomically within a volume. Between volumes it copies, and then removes."""
        if maxdepth is not None:
            raise NotImplementedError("mv does not support maxdepth")
        if isinstance(path2, list):
            pairs = list(zip(self._strip_protocol(path1), self._strip_protocol(path2), strict=True))
        else:
            sources, target = self._matches(path1), self._strip_protocol(path2)
            exact = sources == [self._strip_protocol(path1)]
            into = not exact or str(path2).endswith("/") or (sources != [target] and self.isdir(target))
            # An entry moves with its directory, and the target does not move into itself.
            matched = set(sources)
            sources = [each for each in sources if exact or (each != target and self._parent(each) not in matched)]
            pairs = [(each, posixpath.join(target, posixpath.basename(each)) if into else target) for each in sources]
        if len({target for _, target in pairs}) < len(pairs):
            raise FileExistsError(errno.EEXIST, "several sources have the same name", str(path2))
        for source, target in pairs:
            self._move(source, target)

    def _move(self, source: str, target: str) -> None:
        try:
            self._with_parents(target, lambda: self._files.rename(source, target))
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            self._move_by_copying(source, target, self._files.stat(source, False))

    def _move_by_copying(self, source: str, target: str, stat: dict[str, Any]) -> None:
        if stat["type"] == "file":
            self._files.move_by_copying(source, target)
        elif stat["type"] == "directory" and not target.startswith(f"{source}/"):
            self._files.create_dir(target, True)
            for name, below in self._files.read_dir(source):
                self._move_by_copying(name, posixpath.join(target, posixpath.basename(name)), below)
            self._files.remove_dir(source, False)
        else:
            raise OSError(errno.EXDEV, "only files and directories can be moved to another volume", source)

    def cat_file(self, path: Path, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        with RawReader(self._settings, self._to_read(path)) as file:
            first, last, _ = slice(start, end).indices(file.size)
            return file.read_range(first, last)

    def pipe_file(self, path: Path, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb") as file:
            file.write(value)

    def get_file(self, rpath: Path, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, **kwargs: Any) -> None:
        with _with_bar(callback, rpath) as progress:
            super().get_file(rpath, lpath, callback=progress, **kwargs)

    def put_file(
        self, lpath: Path, rpath: Path, callback: Callback = DEFAULT_CALLBACK, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        if os.path.isdir(lpath):
            return self.makedirs(rpath, exist_ok=True)
        # A caching file system uploads its local copy even if an exception has ended the `with` block.
        if is_unwinding():
            return
        flag = "xb" if mode == "create" else "wb"
        with open(lpath, "rb") as source, self.open(rpath, flag) as target, _with_bar(callback, rpath) as progress:
            progress.set_size(os.fstat(source.fileno()).st_size)
            while data := source.read(self.blocksize):
                progress.relative_update(target.write(data))

    def start_transaction(self) -> Any:
        transaction = super().start_transaction()
        transaction.start()
        return transaction

    def open(
        self,
        path: Path,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: dict[str, Any] | None = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Opens a file. An exception in the `with` block of a new file discards it, also with text or compression."""
        if "r" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)

        check_text_options()
        codec = get_compression(self._strip_protocol(path), compression)
        text: dict[str, Any] = {key: kwargs.pop(key) for key in ("encoding", "errors", "newline") if key in kwargs}
        binary_mode = mode if "b" in mode else mode.replace("t", "") + "b"

        writer = super().open(path, binary_mode, block_size, cache_options, **kwargs)
        return wrap(writer, codec, None if "b" in mode else text)

    def _open(
        self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any
    ) -> Reader | CachingReader | Writer:
        if mode == "rb":
            path = self._to_read(path)
            # A caching file system asks for no cache, and then puts its own in.
            if kwargs.get("cache_type") == "none":
                return CachingReader(self, RawReader(self._settings, path), kwargs.get("block_size"))
            return Reader(self._settings, path, self)
        if mode not in ("wb", "xb", "ab"):
            raise NotImplementedError(f"mode {mode!r} is not supported: use r, w, x or a, or a mount")

        transaction = current_transaction() if autocommit and not self._intrans else None
        autocommit = autocommit and not transaction

        def create() -> _native.Writer:
            return self._with_parents(path, lambda: self._files.create(path, mode[0]))

        native = DeferredAppend(create) if mode == "ab" and not autocommit else create()
        position = self.size(path) if mode == "ab" and self.exists(path) else 0
        writer = Writer(native, path, mode, position, autocommit)
        writer.fs = self
        writer.name = self.unstrip_protocol(path)
        if transaction:
            transaction.files.append(writer)
        return writer


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error


def _with_bar(callback: Callback, path: Path) -> Any:
    """A context with the caller's callback, or else with a progress bar."""
    if callback is not DEFAULT_CALLBACK:
        return contextlib.nullcontext(callback)
    return TqdmCallback(tqdm_kwargs=bar_options(os.fspath(path)))
