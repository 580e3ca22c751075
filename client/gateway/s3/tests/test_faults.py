"""Races with a mount, and processes that die during uploads."""

import contextlib
import hashlib
import itertools
import json
import os
import random
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import botocore.exceptions
import pytest
from conftest import Gateway, keys, read, status, weft


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.parametrize(("mode", "more"), [("wb", 0), ("r+b", 0), ("r+b", 4096), ("ab", 0)])
def test_a_download_has_one_state_of_a_file_or_fails(s3, bucket, mounted, mode, more):
    old = b"o" * (48 << 20)
    s3.put_object(Bucket=bucket, Key="checkpoint", Body=old)
    body = s3.get_object(Bucket=bucket, Key="checkpoint")["Body"]
    start = body.read(1 << 20)
    with open(mounted / "checkpoint", mode) as file:
        file.write(b"n" * (len(old) + more))

    if mode == "ab":
        assert start + body.read() == old
    else:
        with pytest.raises((botocore.exceptions.ResponseStreamingError, botocore.exceptions.IncompleteReadError)):
            body.read()


def test_ranges_and_copies_succeed_beside_a_busy_writer_elsewhere(s3, bucket, mounted):
    old = random.Random(1).randbytes(4 << 20)
    s3.put_object(Bucket=bucket, Key="busy", Body=old)
    is_done = threading.Event()

    def write():
        with open(mounted / "busy", "r+b", buffering=0) as file:
            for n in itertools.takewhile(lambda _: not is_done.is_set(), itertools.count()):
                os.pwrite(file.fileno(), b"%8d" % n, 0)
                os.fsync(file.fileno())

    wanted = f"bytes={1 << 20}-{len(old) - 1}"
    upload = {"Bucket": bucket, "Key": "copy"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            for _ in range(10):
                reply = s3.get_object(Bucket=bucket, Key="busy", Range=wanted)
                assert reply["Body"].read() == old[1 << 20 :] and reply["ResponseMetadata"]["RetryAttempts"] == 0
            part = s3.upload_part_copy(**upload, PartNumber=1, CopySource=f"{bucket}/busy", CopySourceRange=wanted)
        finally:
            is_done.set()
        writer.result()

    parts = [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert s3.get_object(Bucket=bucket, Key="copy")["Body"].read() == old[1 << 20 :]


def test_a_link_and_a_conditional_put_have_one_winner(s3, bucket, mounted):
    (mounted / "source").write_bytes(b"link")
    rng, winners = random.Random(1), []
    # The delay of the link follows the winner, so that the two keep arriving together.
    delay = 0.002
    with ThreadPoolExecutor(1) as pool:
        for n in range(int(os.environ.get("WEFT_ROUNDS", 40))):
            put = pool.submit(status, s3.put_object, Bucket=bucket, Key=str(n), Body=b"put", IfNoneMatch="*")
            time.sleep(delay * rng.uniform(0.8, 1.2))
            try:
                os.link(mounted / "source", mounted / str(n))
                winners.append(b"link")
            except FileExistsError:
                winners.append(b"put")
            delay *= 1.2 if winners[-1] == b"link" else 0.8
            assert put.result() == (412 if winners[-1] == b"link" else 200)
            assert read(s3, bucket, str(n)) == (mounted / str(n)).read_bytes() == winners[-1]
    assert set(winners) == {b"link", b"put"}


def test_puts_survive_the_pruning_of_their_directory(s3, other, bucket, mounted):
    def churn(client, name):
        for _ in range(30):
            client.put_object(Bucket=bucket, Key=name, Body=b"data")
            assert read(client, bucket, name) == b"data"
            client.delete_object(Bucket=bucket, Key=name)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(churn, (s3, other), ("a/b/1", "a/b/2")))
    assert keys(s3, bucket) == []


def content(name):
    rng = random.Random(name)
    return rng.randbytes(rng.choice([100, 200_000, 2_000_000]))


@contextlib.contextmanager
def uploading(s3, bucket):
    """Uploads from four threads. Yields the keys that were acknowledged."""
    acknowledged, numbers, stop = [], itertools.count(), threading.Event()

    def upload():
        while not stop.is_set():
            name = f"d/{next(numbers)}"
            with contextlib.suppress(botocore.exceptions.BotoCoreError):
                answer = status(s3.put_object, Bucket=bucket, Key=name, Body=content(name), IfNoneMatch="*")
                assert answer in (200, 500, 503)
                if answer == 200:
                    acknowledged.append(name)

    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(upload) for _ in range(4)]
        try:
            yield acknowledged
        finally:
            stop.set()
        for each in running:
            each.result()


def check(s3, bucket, acknowledged):
    found = keys(s3, bucket)
    assert set(acknowledged) <= set(found)
    assert all(read(s3, bucket, name) == content(name) for name in found)
    return found


def test_a_killed_gateway_leaves_nothing_behind(s3, key):
    weft("volume", "create", "killed")
    with Gateway() as doomed:
        client, target = doomed.client(key), {"Bucket": "killed", "Key": "abandoned"}
        upload = client.create_multipart_upload(**target)["UploadId"]
        client.upload_part(**target, UploadId=upload, PartNumber=1, Body=bytes(1 << 20))
        with uploading(client, "killed") as acknowledged:
            until(lambda: len(acknowledged) > 12)
            doomed.process.kill()
            doomed.process.wait()
    for name in check(s3, "killed", acknowledged):
        s3.delete_object(Bucket="killed", Key=name)
    with Gateway("--upload-expiry", "1s"):
        until(lambda: not any(Path(os.environ["A"], "killed/.weft-uploads").iterdir()))
    until(lambda: json.loads(weft("volume", "info", "killed", "--json"))["used"]["bytes"] == 0)


def test_a_gateway_of_any_local_user_expires_the_uploads_in_a_closed_bucket(s3):
    weft("volume", "create", "closed")
    s3.create_multipart_upload(Bucket="closed", Key="abandoned")
    bucket = Path(os.environ["A"], "closed")
    bucket.chmod(0o700)
    with Gateway("--upload-expiry", "1s", prefix=["unshare", "--map-user=1234", "--map-group=1234"]):
        until(lambda: not any((bucket / ".weft-uploads").iterdir()))


@pytest.mark.parametrize("end", ["complete", "abort", "expire", "remove"])
def test_a_completion_that_fails_at_a_full_quota_loses_no_part(s3, other, end):
    bucket, datas = f"full-{end}", [os.urandom(5 << 20), os.urandom(5 << 20), b"end"]
    weft("volume", "create", bucket)
    # It has the form of an upload's pin, for an inode that does not exist.
    unrelated = "pin-0-53ffffffffff0000"
    weft("snapshot", "create", f"{bucket}@{unrelated}")
    upload = {"Bucket": bucket, "Key": "f"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]

    def pins():
        return sorted(set(re.findall(r"pin-\d+-\w+", weft("snapshot", "list", bucket))))

    def put(number):
        part = s3.upload_part(**upload, PartNumber=number, Body=datas[number - 1])
        return {"PartNumber": number, "ETag": part["ETag"]}

    # It fails after it has emptied the first part, as a killed one may.
    parts = [put(1), put(2), put(3)]
    weft("volume", "quota", bucket, "--bytes", 8 << 20)
    with pytest.raises(s3.exceptions.ClientError, match="QuotaExceeded"):
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    listed = other.list_parts(**upload)["Parts"]
    assert [part["ETag"] for part in listed] == [part["ETag"] for part in parts]
    pinned = pins()
    assert len(pinned) == 2

    if end == "complete":
        weft("volume", "quota", bucket, "--bytes", (10 << 20) + 2000)
        datas[2] = b"another end"
        parts[2] = put(3)
        etag = other.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["ETag"]
        assert read(s3, bucket, "f") == b"".join(datas)
        sums = b"".join(hashlib.md5(data).digest() for data in datas)
        assert etag == f'"{hashlib.md5(sums).hexdigest()}-3"'
    elif end == "abort":
        other.abort_multipart_upload(**upload)
    else:
        if end == "remove":
            weft("rm", "-r", f"/{bucket}/.weft-uploads")
        with Gateway("--upload-expiry", "1s"):
            until(lambda: pins() != pinned)
    assert pins() == [unrelated]


def test_an_upload_from_the_future_expires(s3, bucket, mounted):
    upload = mounted / ".weft-uploads" / s3.create_multipart_upload(Bucket=bucket, Key="f")["UploadId"]
    os.utime(upload, (time.time() + 1e8,) * 2)
    with Gateway("--upload-expiry", "1s"):
        until(lambda: not upload.exists())


def test_a_sweep_that_cannot_list_the_buckets_says_so(capfd):
    weft("mkdir", "/.buckets")
    with Gateway("--buckets", "/.buckets", "--upload-expiry", "1s"):
        weft("rm", "-r", "/.buckets")
        until(lambda: "no uploads expire until the buckets" in capfd.readouterr().err)


def test_a_killed_node_loses_nothing(s3, other, bucket):
    with uploading(s3, bucket) as acknowledged:
        until(lambda: len(acknowledged) > 8)
        os.kill(int(os.environ["LEADER_PID"]), signal.SIGKILL)
        until(lambda: len(acknowledged) > 24)
    check(other, bucket, acknowledged)
