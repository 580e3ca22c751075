import contextlib
import errno
import gc
import gzip
import io
import os
import pickle
import subprocess
import sys
import zipfile

import fsspec
import pytest
from fsspec.tests import abstract

import weft


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return fsspec.filesystem("weft")

    @pytest.fixture
    def fs_path(self, root):
        return root


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


def test_a_file_appears_whole_at_close_or_not_at_all(client, root):
    fs, path, data = client.fs, f"{root}/new/file", os.urandom(9_000_000)
    with fs.open(path, "wb") as file:
        file.write(data[:10])
        file.write(memoryview(data)[10:])
        file.flush()
        assert fs.ls(f"{root}/new") == []
    with pytest.raises(KeyError), fs.open(path, "wb") as file:
        file.write(b"partial")
        raise KeyError
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(path, b"partial")
        raise KeyError
    assert fs.cat(path) == data


@pytest.mark.parametrize("compression", [None, "gzip", "bz2", "zip"])
@pytest.mark.parametrize("mode", ["w", "wb"])
def test_an_exception_discards_a_file_however_it_was_opened(client, root, mode, compression):
    path = f"{root}/a"
    half = "half" if mode == "w" else b"half"
    openers = [
        lambda: client.fs.open(path, mode, compression=compression),
        lambda: fsspec.open(f"weft://{path}", mode, compression=compression),
        lambda: fsspec.open(f"simplecache::weft://{path}", mode, compression=compression),
    ]
    for opener in openers:
        with pytest.raises(KeyError), opener() as file:
            file.write(half)
            raise KeyError
        with pytest.raises(KeyError), contextlib.ExitStack() as stack:
            stack.enter_context(opener()).write(half)
            raise KeyError
        gc.collect()
        assert not client.fs.exists(path)

    for opener in openers:
        with opener() as file:
            file.write(half)
        with client.fs.open(path, "rb", compression=compression) as file:
            assert file.read() == b"half"
        client.fs.rm(path)


@pytest.mark.parametrize("wrap", [io.TextIOWrapper, lambda file: gzip.open(file, "wt")])
def test_an_exception_discards_a_file_inside_a_standard_one(client, root, wrap):
    with pytest.raises(KeyError), wrap(client.fs.open(f"{root}/a", "wb")) as file:
        file.write("half")
        raise KeyError
    with pytest.raises(KeyError), contextlib.ExitStack() as stack:
        stack.enter_context(wrap(client.fs.open(f"{root}/a", "wb"))).write("half")
        raise KeyError
    with pytest.raises(LookupError):
        client.fs.open(f"{root}/a", "w", encoding="unknown")

    del file
    gc.collect()
    assert not client.fs.exists(f"{root}/a")


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("mode", ["w", "wb"])
def test_a_successful_exit_or_a_closed_generator_stores_the_file(client, root, mode, compression, capfd):
    url = f"weft://{root}/a"
    data = "whole" if mode == "w" else b"whole"

    def rows(opener):
        with opener(url, mode, compression=compression) as file:
            yield file.write(data)

    for opener in (client.fs.open, fsspec.open):
        for ending in (GeneratorExit(), SystemExit(), SystemExit(0), SystemExit(1)):
            generator = rows(opener)
            next(generator)
            with pytest.raises(type(ending)):
                generator.throw(ending)

            is_bare = (opener, mode, compression) == (client.fs.open, "wb", None)
            assert ("was not stored" in capfd.readouterr().err) == (is_bare and ending.args != (1,))
            if ending.args == (1,) or is_bare:
                assert not client.fs.exists(url)
            else:
                assert client.fs.open(url, compression=compression).read() == b"whole"
                client.fs.rm(url)


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_a_wrong_encoding_keeps_the_previous_file(client, root, compression):
    client.fs.pipe(f"{root}/a", b"old")
    with pytest.raises(LookupError), fsspec.open(f"weft://{root}/a", "w", compression, encoding="utf-9"):
        pass
    gc.collect()
    assert client.fs.cat(f"{root}/a") == b"old"


def test_an_empty_file_is_stored_whether_it_is_closed_or_dropped(client, root):
    client.fs.open(f"{root}/a", "wb")
    client.fs.open(f"{root}/b", "w").close()
    fsspec.open(f"weft://{root}/c", "wb").open()
    assert [client.fs.cat(f"{root}/{name}") for name in "abc"] == [b""] * 3


def test_the_callback_of_an_exit_stack_uploads_after_an_exception(client, root):
    with pytest.raises(KeyError), contextlib.ExitStack() as stack:
        stack.callback(client.fs.put_file, __file__, f"{root}/log")
        raise KeyError
    assert client.fs.exists(f"{root}/log")


def test_a_file_that_is_finished_while_an_exception_is_handled_is_stored(client, root):
    earlier = client.fs.open(f"{root}/closed", "w")
    with contextlib.suppress(KeyError), client.fs.open(f"{root}/appended", "a") as appended:
        appended.write("kept")
        try:
            raise KeyError
        finally:
            earlier.write("kept")
            earlier.close()
            with fsspec.open(f"weft://{root}/report", "w") as file:
                file.write("kept")
    assert [client.fs.cat(f"{root}/{name}") for name in ("closed", "appended", "report")] == [b"kept"] * 3


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_an_unclosed_text_file_in_a_cycle_is_stored_whole(client, root, compression):
    cycle = [client.fs.open(f"{root}/a", "w", compression=compression)]
    cycle[0].write("whole")
    cycle.append(cycle)
    del cycle
    gc.collect()
    assert client.fs.open(f"{root}/a", "r", compression=compression).read() == "whole"


def test_closing_a_compressed_file_raises_its_error(client, root):
    with pytest.raises(FileExistsError), client.fs.open(f"{root}/a", "xb", compression="gzip"):
        client.fs.pipe(f"{root}/a", b"first")


def test_only_one_of_two_exclusive_files_appears(client, root):
    first, second = (client.fs.open(f"{root}/a", "xb") for _ in range(2))
    first.write(b"first")
    first.close()
    with pytest.raises(FileExistsError):
        second.close()
    with client.fs.open(f"{root}/a", "a") as file:
        file.write("\nmore")
        file.flush()
        assert client.fs.cat(f"{root}/a") == b"first\nmore"
    assert list(client.fs.open(f"{root}/a", "r")) == ["first\n", "more"]


def test_ranges_are_read_from_the_file_that_was_opened(client, root):
    fs, path, data = client.fs, f"{root}/a", os.urandom(5_000_000)
    fs.pipe(path, data)
    for start, end in [(4_194_000, 4_195_000), (-10, None), (None, -4_999_990), (6_000_000, None), (9, 3)]:
        assert fs.cat_file(path, start, end) == data[start:end]
    with fs.open(path) as file:
        file.seek(-3_000_000, os.SEEK_END)
        pickled = pickle.dumps(file)
        assert pickle.loads(pickled).read(5) == data[2_000_000:2_000_005]
        fs.pipe(path, b"replaced")
        assert file.read(1 << 50) == data[2_000_000:]
    with pytest.raises(OSError, match="replaced"):
        pickle.loads(pickled)


def test_errors_are_the_usual_subclasses(client, root):
    fs = client.fs
    fs.pipe(f"{root}/file", b"")
    for kind, call in [
        (FileNotFoundError, lambda: fs.open(f"{root}/missing")),
        (FileNotFoundError, lambda: fs.rm(f"{root}/missing")),
        (IsADirectoryError, lambda: fs.open(root)),
        (NotADirectoryError, lambda: fs.open(f"{root}/file/below", "wb")),
        (FileExistsError, lambda: fs.mkdir(root)),
    ]:
        with pytest.raises(kind) as caught:
            call()
        assert caught.value.filename.startswith(root)
    with pytest.raises(OSError) as caught:
        fs.rm(root)
    assert caught.value.errno == errno.ENOTEMPTY
    with pytest.raises(ConnectionError, match="WEFT_CONNECT"):
        weft.WeftFileSystem("127.0.0.1:1").exists("/")


def test_removing_never_follows_a_symlink(client, root, tmp_path):
    client.fs.pipe(f"{root}/kept/a[1]", b"a")
    (tmp_path / "link").symlink_to("../kept")
    (tmp_path / "up").symlink_to("..")
    subprocess.run(["weft", "put", "-r", tmp_path, f"{root}/tree"], check=True)
    assert client.fs.find(f"{root}/tree") == [f"{root}/tree/link/a[1]", f"{root}/tree/up"]
    client.fs.rm(f"{root}/tree/**", recursive=True)
    assert client.fs.find(root) == [f"{root}/kept/a[1]"]
    client.fs.rm(f"{root}/kept/a[1]")


def test_moving_renames_within_a_volume_and_copies_between_volumes(client, root):
    fs = client.fs
    subprocess.run(["weft", "volume", "create", "other"], check=True)
    fs.pipe(f"{root}/a/file", b"1")
    ino = fs.info(f"{root}/a/file")["ino"]
    fs.mv(f"{root}/a", f"{root}/new/b")
    assert fs.info(f"weft://{root}/new/b/file")["ino"] == ino
    fs.mv(f"{root}/new/b", "/other")
    assert (fs.cat("/other/b/file"), fs.find(root)) == (b"1", [])


def test_moving_a_pattern_loses_nothing(client, root):
    client.fs.pipe({f"{root}/a.csv": b"a", f"{root}/archive/b": b"b"})
    client.fs.mv(f"{root}/*.csv", f"{root}/")
    client.fs.mv(f"{root}/*", f"{root}/archive/", recursive=True)
    assert client.fs.find(root) == [f"{root}/archive/a.csv", f"{root}/archive/b"]


def test_a_walk_reports_a_directory_that_it_cannot_list():
    with pytest.raises(ConnectionError):
        weft.WeftFileSystem("127.0.0.1:1").find("/")


@pytest.mark.parametrize("options", [{}, {"timeout": 30}])
def test_a_transaction_covers_urls(root, options):
    fs = weft.connect(**options).fs
    fs.pipe(f"{root}/a", b"good")
    with pytest.raises(KeyError), fs.transaction, fsspec.open(f"weft://{root}/a", "w") as file:
        file.write("half")
        with fs.open(f"{root}/a", "ab") as appended:
            appended.write(b"half")
        raise KeyError
    assert fs.cat(f"{root}/a") == b"good"

    with fs.transaction:
        with fsspec.open(f"weft://{root}/b.gz", "wt", compression="gzip") as file:
            file.write("new")
        with fsspec.open(f"weft://{root}/a", "a") as file:
            file.write("!")
        assert not fs.exists(f"{root}/b.gz")
    assert fs.cat(f"{root}/a") == b"good!"
    assert gzip.decompress(fs.cat(f"{root}/b.gz")) == b"new"


def test_files_have_what_fsspec_expects(client, root, tmp_path):
    client.fs.pipe(f"{root}/a", data := os.urandom(300_000))
    for _ in range(2):
        options = {"blockcache": {"cache_storage": str(tmp_path)}}
        with fsspec.open(f"blockcache::weft://{root}/a", **options) as file:
            file.seek(200_000)
            assert file.read(10) == data[200_000:200_010]

    with client.fs.open(f"{root}/a") as file:
        assert (file.fs, file.name) == (client.fs, f"weft://{root}/a")
    assert fsspec.AbstractFileSystem.from_json(client.fs.to_json()) is client.fs


def run_script(root, script):
    start = f"import gzip, zipfile, weft\nfs = weft.connect().fs\nroot = {root!r}\n"
    return subprocess.run([sys.executable, "-c", start + script], capture_output=True, text=True)


def test_files_that_are_open_at_exit_are_stored(client, root):
    script = """
def in_a_cycle_with_the_globals(): pass
files = [fs.open(f"{root}/{mode}", mode) for mode in ("w", "a", "x")]
files.append(gzip.open(fs.open(f"{root}/gz", "wb"), "wb"))
for file in files: file.write(b"kept" if isinstance(file, gzip.GzipFile) else "kept")
archive = zipfile.ZipFile(fs.open(f"{root}/zip", "wb"), "w")
archive.writestr("a", "kept")
"""
    done = run_script(root, script)
    assert (done.returncode, done.stderr) == (0, "")
    assert [client.fs.cat(f"{root}/{mode}") for mode in "wax"] == [b"kept"] * 3
    assert gzip.decompress(client.fs.cat(f"{root}/gz")) == b"kept"
    assert zipfile.ZipFile(client.fs.open(f"{root}/zip")).read("a") == b"kept"


@pytest.mark.parametrize(
    "script",
    [
        "file = fs.open(f'{root}/a', 'x'); fs.pipe(f'{root}/a', b'good')",
        "file = fs.open(f'{root}/a', 'xb'); fs.pipe(f'{root}/a', b'good')",
        "file = fs.open(f'{root}/a', 'x'); fs.pipe(f'{root}/a', b'good'); del file",
        "fs.pipe(f'{root}/a', b'good'); file = fs.open(f'{root}/a', 'w'); file.write('half'); raise KeyError",
        "from multiprocessing import Process; fs.pipe(f'{root}/a', b'good'); files = []\n"
        "Process(target=lambda: files.append(fs.open(f'{root}/a', 'w'))).start()",
    ],
)
def test_an_open_file_that_is_not_stored_is_named(client, root, script):
    assert f"weft: {root}/a" in run_script(root, script).stderr
    assert client.fs.cat(f"{root}/a") == b"good"


def test_a_reader_of_an_alias_gets_one_version_or_an_error(client, root, tmp_path):
    def publish(version):
        client.fs.pipe({f"{root}/out/{name}": version for name in ("a", "d/b")})
        client.datasets.publish(f"weft://{root}/out", f"{root}/sales")

    alias = f"{root}/sales/@latest"
    publish(b"1")
    fs = fsspec.filesystem("weft")
    names = fs.find(alias)
    assert names == [f"{alias}/a", f"{alias}/d/b"] and fs.cat(names[0]) == b"1"
    opened = fsspec.open_files(f"weft://{alias}/**/b")[0]

    publish(b"2")
    for read in (lambda: fs.cat(names[1]), lambda: pickle.loads(pickle.dumps(fs)).cat(names[1]), opened.open):
        with pytest.raises(OSError, match="has moved"):
            read()

    assert fsspec.filesystem("weft").cat(names[1]) == b"2"
    assert fs.glob(f"{alias}/d/*") == fs.find(f"{alias}/d") == [f"{root}/sales/2/d/b"]
    assert sorted(fs.ls(alias, detail=False)) == [f"{root}/sales/2/a", f"{root}/sales/2/d"]
    fs.get(alias, str(tmp_path / "copy"), recursive=True)
    assert (tmp_path / "copy/d/b").read_bytes() == b"2"

    fs.invalidate_cache()
    assert fs.cat(names[1]) == b"2"
