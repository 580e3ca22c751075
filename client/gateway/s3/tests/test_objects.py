"""Objects as files: what a mount and another gateway see, and where the two models differ."""

import base64
import hashlib
import http.client
import io
import json
import os
import socket
import subprocess
import urllib.parse
import zlib
from pathlib import Path

import botocore.auth
import botocore.awsrequest
import botocore.credentials
import pytest
import s3fs
from conftest import Gateway, keys, read, status, weft

MIB = 1 << 20


def send(method, url, body=None, headers=None):
    parts = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection("127.0.0.1", parts.port)
    connection.request(method, url.split(parts.netloc, 1)[1], body, {"Host": parts.netloc} | (headers or {}))
    response = connection.getresponse()
    return response.status, response.read()


@pytest.mark.parametrize("size", [0, 1, 4096, 300_000, 3 * MIB + 1])
def test_an_object_is_visible_everywhere_at_once(s3, other, bucket, mounted, size):
    for _ in range(2):
        data = os.urandom(size)
        put = s3.put_object(Bucket=bucket, Key="a/é +%.bin", Body=data, ContentType="x/y", Metadata={"k": "v"})
        assert (mounted / "a/é +%.bin").read_bytes() == data
        got = other.get_object(Bucket=bucket, Key="a/é +%.bin")
        assert (got["Body"].read(), got["ContentType"], got["Metadata"]) == (data, "x/y", {"k": "v"})
        assert got["ETag"] == put["ETag"] == f'"{hashlib.md5(data).hexdigest()}"'
    if size > 10:
        assert read(s3, bucket, "a/é +%.bin", Range="bytes=3-9") == data[3:10]


def test_a_write_on_a_mount_changes_the_etag(s3, bucket, mounted):
    etags = {s3.put_object(Bucket=bucket, Key="f", Body=b"0")["ETag"]}
    for digit in (b"1", b"2"):
        with open(mounted / "f", "r+b") as file:
            file.write(digit)
        os.utime(mounted / "f", (1, 1))
        got = s3.get_object(Bucket=bucket, Key="f", ChecksumMode="ENABLED")
        assert got["Body"].read() == digit and got["ETag"].endswith('-1"')
        assert status(s3.put_object, Bucket=bucket, Key="f", IfMatch=min(etags)) == 412
        etags.add(got["ETag"])
    assert len(etags) == 3
    assert status(s3.put_object, Bucket=bucket, Key="f", IfMatch=got["ETag"]) == 200


def test_keys_are_paths(s3, bucket, mounted):
    for name in ("a/b", "a.txt", "a-b", "f"):
        s3.put_object(Bucket=bucket, Key=name)
    assert [status(s3.put_object, Bucket=bucket, Key=name) for name in ("a", "f/k", "f/")] == [409] * 3
    assert status(s3.head_object, Bucket=bucket, Key="a") == 404
    assert [status(s3.delete_object, Bucket=bucket, Key=name) for name in ("f/", "f/k", "a")] == [204] * 3
    for name in ("x//y", "x/../y", "./y", "x\0", "x" * 256, ".weft-uploads/x"):
        assert status(s3.put_object, Bucket=bucket, Key=name) == 400, name
    assert keys(s3, bucket, PaginationConfig={"PageSize": 1}) == ["a-b", "a.txt", "a/b", "f"]


def test_keys_stay_text(s3, bucket):
    names = sorted([" ", '"', "$", "%2F", "&amp;", "'", "<a>", "_ ", "?x=1", "a\\b", "a\nb", "+"])
    for name in names:
        s3.put_object(Bucket=bucket, Key=name, Body=name)
    assert [read(s3, bucket, name).decode() for name in keys(s3, bucket)] == names


def test_a_reader_keeps_the_object_that_it_opened(s3, bucket):
    data = os.urandom(24 * MIB)
    s3.put_object(Bucket=bucket, Key="f", Body=data)
    body = s3.get_object(Bucket=bucket, Key="f")["Body"]
    start = body.read(10)
    s3.put_object(Bucket=bucket, Key="f", Body=b"new")
    assert start + body.read() == data


def test_any_gateway_completes_an_upload(s3, other, bucket, mounted):
    target, pieces = {"Bucket": bucket, "Key": "d/big"}, [os.urandom(5 * MIB), b"end"]
    target["UploadId"] = s3.create_multipart_upload(**target, Metadata={"k": "v"})["UploadId"]
    s3.upload_part(**target, PartNumber=1, Body=b"replaced")
    etags = {n: s3.upload_part(**target, PartNumber=n, Body=pieces[n - 1])["ETag"] for n in (2, 1)}
    assert keys(s3, bucket) == [] and not (mounted / "d").exists()
    parts = {"Parts": [{"PartNumber": n, "ETag": etags[n]} for n in (1, 2)]}
    s3.put_object(Bucket=bucket, Key="d/big")
    assert status(other.complete_multipart_upload, **target, MultipartUpload=parts, IfNoneMatch="*") == 412
    done = [client.complete_multipart_upload(**target, MultipartUpload=parts)["ETag"] for client in (other, s3)]
    assert done[0] == done[1] and done[0].endswith('-2"')
    attributes = s3.get_object_attributes(Bucket=bucket, Key="d/big", ObjectAttributes=["ETag", "ObjectParts"])
    assert (attributes["ETag"], attributes["ObjectParts"]["TotalPartsCount"]) == (done[0].strip('"'), 2)
    assert (mounted / "d/big").read_bytes() == b"".join(pieces)
    assert list((mounted / ".weft-uploads").iterdir()) == []


def test_copies_move_no_bytes(gateway, s3, bucket):
    def sent():
        return int(Path(f"/proc/{gateway.process.pid}/io").read_text().split("wchar:")[1].split()[0])

    data, before = os.urandom(17 * MIB), sent()
    s3.upload_fileobj(io.BytesIO(data), bucket, "f")
    s3.copy({"Bucket": bucket, "Key": "f"}, bucket, "in-parts")
    s3.copy_object(Bucket=bucket, Key="whole", CopySource=f"{bucket}/f")
    assert round((sent() - before) / len(data), 1) == 1
    s3.delete_object(Bucket=bucket, Key="f")
    for name in ("in-parts", "whole"):
        s3.download_fileobj(bucket, name, back := io.BytesIO())
        assert back.getvalue() == data


@pytest.mark.parametrize(
    ("name", "size"),
    [("ContentMD5", 16), ("ChecksumCRC32", 4), ("ChecksumCRC32C", 4), ("ChecksumCRC64NVME", 8), ("ChecksumSHA256", 32)],
)
def test_a_wrong_checksum_stores_nothing(s3, bucket, name, size):
    wrong = {name: base64.b64encode(bytes(size)).decode()}
    assert status(s3.put_object, Bucket=bucket, Key="d/f", Body=b"data", **wrong) == 400
    assert keys(s3, bucket) == []


def test_https_with_checksum_trailers(key, bucket, tmp_path):
    cert, private = str(tmp_path / "cert"), str(tmp_path / "key")
    subject = "-subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run(
        f"openssl req -x509 -newkey rsa:2048 -nodes {subject} -out {cert} -keyout {private}".split(), check=True
    )
    with Gateway("--tls-cert", cert, "--tls-key", private) as gateway:
        s3, data = gateway.client(key, verify=cert), os.urandom(2 * MIB)
        s3.put_object(Bucket=bucket, Key="f", Body=data)
        head = s3.head_object(Bucket=bucket, Key="f", ChecksumMode="ENABLED")
        assert base64.b64decode(head["ChecksumCRC32"]) == zlib.crc32(data).to_bytes(4)
        assert "ContentEncoding" not in head and read(s3, bucket, "f") == data
        assert read(s3, bucket, "f", Range="bytes=0-9", ChecksumMode="ENABLED") == data[:10]

        def corrupt(request, **_):
            assert request.headers["x-amz-trailer"]
            request.body = request.body.read().replace(b"payload", b"PAYLOAD")

        s3.meta.events.register("before-send.s3.PutObject", corrupt)
        assert status(s3.put_object, Bucket=bucket, Key="g", Body=b"payload") == 400
        assert keys(s3, bucket) == ["f"]


def test_signed_chunks(gateway, key, s3, bucket):
    class Streaming(botocore.auth.S3SigV4Auth):
        def payload(self, request):
            return "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"

    chunks, url = [b"a" * 65536, b"payload", b""], f"{gateway.url}/{bucket}/f"
    headers = {"Content-Encoding": "aws-chunked", "x-amz-decoded-content-length": str(sum(map(len, chunks)))}
    request = botocore.awsrequest.AWSRequest("PUT", url, headers)
    signer = Streaming(botocore.credentials.Credentials(key["access_key"], key["secret_key"]), "s3", "us-east-1")
    signer.add_auth(request)
    body, signature = b"", request.headers["Authorization"][-64:]
    for chunk in chunks:
        lines = ["AWS4-HMAC-SHA256-PAYLOAD", request.context["timestamp"], signer.credential_scope(request), signature]
        lines += [hashlib.sha256(part).hexdigest() for part in (b"", chunk)]
        signature = signer.signature("\n".join(lines), request)
        body += f"{len(chunk):x};chunk-signature={signature}\r\n".encode() + chunk + b"\r\n"
    for damaged in (body.replace(b"payload", b"PAYLOAD"), body[:65640]):
        assert send("PUT", url, damaged, dict(request.headers))[0] == 400
        assert keys(s3, bucket) == []
    assert send("PUT", url, body, dict(request.headers))[0] == 200
    assert read(s3, bucket, "f") == b"".join(chunks)


@pytest.mark.parametrize("signature", [None, "s3v4"])
def test_presigned_urls(gateway, key, bucket, signature):
    s3 = gateway.client(key, signature_version=signature)

    def url(operation, seconds=60):
        return s3.generate_presigned_url(operation, {"Bucket": bucket, "Key": "f"}, seconds)

    s3.put_object(Bucket=bucket, Key="secret", Body=b"secret")
    assert send("PUT", url("put_object"), b"data")[0] == 200
    assert send("PUT", url("put_object"), b"", {"x-amz-copy-source": f"{bucket}/secret"})[0] == 403
    assert send("GET", url("get_object")) == (200, b"data")
    assert send("GET", url("get_object", -60))[0] == 403
    assert send("GET", f"{gateway.url}/{bucket}/f")[0] == 403


def test_a_bucket_in_the_host_and_below_a_directory(key, bucket, mounted, monkeypatch):
    (mounted / "inner").mkdir()
    (mounted / "inner/f").write_bytes(b"data")
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *more: resolve("127.0.0.1", *more))
    with Gateway("--buckets", f"/{bucket}", "--s3-domain", "localhost") as gateway:
        gateway.url = gateway.url.replace("127.0.0.1", "localhost")
        assert read(gateway.client(key, s3={"addressing_style": "virtual"}), "inner", "f") == b"data"


def test_other_calls_change_nothing(s3, bucket):
    target = {"Bucket": bucket, "Key": "f"}
    s3.put_object(**target, Body=b"data")
    assert status(s3.put_object_acl, **target, ACL="public-read") == 501
    assert status(s3.put_object_legal_hold, **target, LegalHold={"Status": "ON"}) == 501
    assert status(s3.put_object, **target, ServerSideEncryption="AES256") == 501
    assert read(s3, bucket, "f") == b"data"


def test_releases_and_snapshots_are_read_only(s3, tmp_path):
    (tmp_path / "weights").write_bytes(b"one")
    weft("volume", "create", "models")
    weft("model", "publish", tmp_path, "/models/m")
    weft("model", "alias", "/models/m", "champion", "1")
    weft("snapshot", "create", "models@monday")
    for prefix in ("m/1/", "m/@champion/", ".snapshot/monday/m/1/"):
        assert f"{prefix}weights" in keys(s3, "models", Prefix=prefix)
        assert read(s3, "models", f"{prefix}weights") == b"one"
        for call in (s3.put_object, s3.delete_object):
            assert status(call, Bucket="models", Key=f"{prefix}weights") == 403
    assert status(s3.delete_object, Bucket="models", Key="m/@champion") == 403
    assert json.loads(weft("model", "show", "/models/m@champion", "--json"))["version"] == 1


def test_symlinks_stay_in_the_bucket(s3, bucket, mounted):
    (mounted.parent / "outside").write_bytes(b"secret")
    (mounted / "f").write_bytes(b"data")
    for name, target in (("in", "f"), ("out", "../outside"), ("absolute", "/outside"), ("up", ".."), ("loop", ".")):
        (mounted / name).symlink_to(target)
    assert read(s3, bucket, "in") == b"data"
    assert [status(s3.get_object, Bucket=bucket, Key=name) for name in ("out", "absolute", "up/outside")] == [404] * 3
    assert keys(s3, bucket) == ["f", "in"]
    s3.put_object(Bucket=bucket, Key="up/outside", Body=b"new")
    assert (mounted.parent / "outside").read_bytes() == b"secret"


def test_s3fs(gateway, key, bucket):
    fs = s3fs.S3FileSystem(
        key=key["access_key"],
        secret=key["secret_key"],
        endpoint_url=gateway.url,
        client_kwargs={"region_name": "us-east-1"},
    )
    data = os.urandom(6 * MIB)
    with fs.open(f"{bucket}/d/f", "wb", block_size=5 * MIB) as file:
        file.write(data)
    with fs.open(f"{bucket}/d/f", "ab") as file:
        file.write(b"more")
    fs.mv(f"{bucket}/d/f", f"{bucket}/e/f")
    assert fs.find(bucket) == [f"{bucket}/e/f"] and fs.cat(f"{bucket}/e/f") == data + b"more"
    fs.rm(bucket, recursive=True)
    assert not fs.exists(bucket)


def test_health_metrics_and_limits(gateway, s3, bucket):
    assert send("GET", f"{gateway.url}/.weft/health") == (200, b"ok\n")
    assert (
        b'weft_s3_requests_total{operation="CreateBucket",status="200"}'
        in send("GET", f"{gateway.url}/.weft/metrics")[1]
    )
    assert send("GET", f"{gateway.url}/", headers={f"h{n}": "v" for n in range(300)})[0] == 431
    assert status(s3.put_object, Bucket=bucket, Key="f", Metadata={"k": "v" * 20_000}) == 400
    assert status(s3.delete_objects, Bucket=bucket, Delete={"Objects": [{"Key": "k" * 5000}] * 1000}) == 400


def test_plain_http_needs_loopback():
    refused = subprocess.run(["weft", "gateway", "--s3", "0.0.0.0:0"], capture_output=True, text=True, timeout=60)
    assert refused.returncode == 2 and "--allow-plaintext" in refused.stderr


def test_dev_prints_a_working_key(tmp_path):
    command = ["weft", "dev", "--gateway", "--port", "0", "--dir", tmp_path / "cluster"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("WEFT_")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as dev:
        try:
            while "AWS_SECRET_ACCESS_KEY" not in environment:
                words = next(dev.stdout).split()
                environment.update(word.split("=", 1) for word in words[1:] if words[0] == "export")
            script = "import boto3; s3 = boto3.client('s3'); s3.create_bucket(Bucket='new'); print(s3.list_buckets())"
            assert environment["AWS_ENDPOINT_URL"].startswith("http://127.0.0.1:")
            assert "'new'" in subprocess.check_output(["python3", "-c", script], env=environment, text=True)
        finally:
            dev.terminate()
    assert dev.returncode == 0


def test_the_manifest_of_a_release_is_not_listed_and_can_be_read(s3, bucket, tmp_path):
    for name in ("a.json", "z.json"):
        (tmp_path / name).write_text("{}")
    weft("dataset", "publish", tmp_path, f"/{bucket}/d")

    for version in ("1", "@latest"):
        pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=f"d/{version}/", MaxKeys=1)
        assert list(pages.search("Contents[].Key")) == [f"d/{version}/a.json", f"d/{version}/z.json"]
    assert json.loads(read(s3, bucket, "d/1/weft-release.json"))["version"] == 1
