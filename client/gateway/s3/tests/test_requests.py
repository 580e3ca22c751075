"""Tags, checksums of uploads, forms, CORS, and requests in unusual forms."""

import base64
import hashlib
import os
import zlib
from urllib.parse import quote
from xml.etree import ElementTree

import pytest
import urllib3
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import keys, read, status, weft

MIB = 1 << 20
HTTP = urllib3.PoolManager(retries=False)


@pytest.fixture
def call(gateway, key, bucket):
    """Sends a signed request as it is given."""
    credentials = Credentials(key["access_key"], key["secret_key"])

    def send(method, target, body=b"", headers=None, presigned=False):
        request = AWSRequest(method, f"{gateway.url}/{bucket}{target}", headers, None if presigned else body)
        (S3SigV4QueryAuth if presigned else S3SigV4Auth)(credentials, "s3", "us-east-1").add_auth(request)
        sent = {name: value.encode() for name, value in request.headers.items()}
        return HTTP.request(method, request.url, body=body, headers=sent)

    return send


def b64(data):
    return base64.b64encode(data).decode()


def crc32(data):
    return zlib.crc32(data).to_bytes(4)


def sha256(data):
    return hashlib.sha256(data).digest()


def begin(s3, bucket, datas, **more):
    upload = {"Bucket": bucket, "Key": "f"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **more)["UploadId"]
    more.pop("ChecksumType", None)
    answers = [s3.upload_part(**upload, PartNumber=n, Body=data, **more) for n, data in enumerate(datas, 1)]
    return upload, [{"PartNumber": n, "ETag": answer["ETag"]} for n, answer in enumerate(answers, 1)]


def tags(s3, **target):
    return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(**target)["TagSet"]}


def test_tags_stay_with_an_object(s3, other, bucket):
    target, copy = {"Bucket": bucket, "Key": "f"}, {"Bucket": bucket, "Key": "copy"}
    etag = s3.put_object(**target, Body=b"data", Tagging="team=risk+%26+fraud&flag")["ETag"]
    s3.copy_object(**copy, CopySource=target)
    assert tags(other, **copy) == {"team": "risk & fraud", "flag": ""} and s3.get_object(**copy)["TagCount"] == 2
    s3.copy_object(**copy, CopySource=target, TaggingDirective="REPLACE")
    assert tags(s3, **copy) == {}

    s3.put_object_tagging(**target, Tagging={"TagSet": [{"Key": "é", "Value": "<1>"}]})
    many = {"TagSet": [{"Key": str(n), "Value": ""} for n in range(11)]}
    assert status(s3.put_object_tagging, **target, Tagging=many) == 400
    assert tags(other, **target) == {"é": "<1>"} and s3.head_object(**target)["ETag"] == etag
    s3.delete_object_tagging(**target)
    assert tags(other, **target) == {} and read(s3, bucket, "f") == b"data"

    upload = target | {"UploadId": s3.create_multipart_upload(**target, Tagging="a=b")["UploadId"]}
    part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}
    other.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert tags(s3, **target) == {"a": "b"}

    assert status(s3.get_bucket_tagging, Bucket=bucket) == 404
    s3.put_bucket_tagging(Bucket=bucket, Tagging=many)
    assert len(other.get_bucket_tagging(Bucket=bucket)["TagSet"]) == 11
    for acl in (s3.get_bucket_acl(Bucket=bucket), s3.get_object_acl(**target)):
        assert [(grant["Grantee"]["ID"], grant["Permission"]) for grant in acl["Grants"]] == [("0", "FULL_CONTROL")]


@pytest.mark.parametrize("name, kind, of", [("SHA256", "COMPOSITE", sha256), ("CRC32", "FULL_OBJECT", crc32)])
def test_the_checksums_of_an_upload_are_verified_and_kept(s3, bucket, name, kind, of):
    datas, field = [os.urandom(5 * MIB), b"end"], f"Checksum{name}"
    sums = [b64(of(data)) for data in datas]
    whole = b64(of(b"".join(map(of, datas)))) + "-2" if kind == "COMPOSITE" else b64(of(b"".join(datas)))
    upload, parts = begin(s3, bucket, datas, ChecksumAlgorithm=name, ChecksumType=kind)
    assert [part[field] for part in s3.list_parts(**upload)["Parts"]] == sums

    def complete(sums, **more):
        listed = [part | {field: value} for part, value in zip(parts, sums, strict=True)]
        return s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": listed}, **more)

    assert status(complete, sums=sums[::-1]) == status(complete, sums=sums, MpuObjectSize=1) == 400
    assert [status(complete, sums=sums, **{field: sums[0] + end}) for end in ("", "-2")] == [400, 400]
    assert keys(s3, bucket) == []
    assert complete(sums, **{field: whole.removesuffix("-2")}, MpuObjectSize=5 * MIB + 3)[field] == whole

    head = s3.head_object(Bucket=bucket, Key="f", ChecksumMode="ENABLED")
    attributes = s3.get_object_attributes(Bucket=bucket, Key="f", ObjectAttributes=["Checksum", "ObjectParts"])
    assert (head[field], head["ChecksumType"], attributes["Checksum"][field]) == (whole, kind, whole)
    assert [part[field] for part in attributes["ObjectParts"]["Parts"]] == sums
    assert read(s3, bucket, "f", PartNumber=2, ChecksumMode="ENABLED") == b"end"
    assert read(s3, bucket, "f", ChecksumMode="ENABLED") == b"".join(datas)


@pytest.mark.parametrize("spare", [6 * MIB, 2000])
def test_an_upload_needs_only_its_size_in_quota(s3, spare):
    bucket, datas = f"quota-{spare}", [os.urandom(5 * MIB), os.urandom(5 * MIB), b"end"]
    weft("volume", "create", bucket)
    s3.put_object(Bucket=bucket, Key="f", Body=b"old")
    weft("volume", "quota", bucket, "--bytes", 10 * MIB + spare)
    upload, parts = begin(s3, bucket, datas)

    assert status(s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts}, IfNoneMatch="*") == 412
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert read(s3, bucket, "f") == b"".join(datas)

    with pytest.raises(s3.exceptions.ClientError, match="QuotaExceeded"):
        s3.put_object(Bucket=bucket, Key="d/more", Body=bytes(7 * MIB))
    s3.delete_object(Bucket=bucket, Key="f")
    assert keys(s3, bucket) == []


def test_the_query_of_a_presigned_url_counts_as_headers(s3, gateway, key, bucket, call):
    nothing = "x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"
    query = f"x-amz-meta-a=b%20c&{nothing}&Content-Type=text%2Fcsv&x-user=ada"
    assert call("PUT", f"/f?{query}", b"data", presigned=True).status == 200
    head = s3.head_object(Bucket=bucket, Key="f")
    assert (head["Metadata"], head["ContentType"]) == ({"a": "b c"}, "text/csv")

    assert call("PUT", "/f?x-amz-checksum-crc32=AAAAAQ%3D%3D", b"x", presigned=True).status == 400
    assert call("PUT", "/f?x-amz-server-side-encryption=AES256", b"x", presigned=True).status == 501
    assert call("PUT", f"/copy?x-amz-copy-source={bucket}%2Ff", presigned=True).status == 200
    assert read(s3, bucket, "copy") == b"data"

    for version in ("s3", "s3v4"):
        client = gateway.client(key, signature_version=version)
        url = client.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "stolen"})
        assert HTTP.request("PUT", f"{url}&x-amz-copy-source={bucket}%2Ff").status == 403


@pytest.mark.parametrize("name", ["ml", "Raw_Data"])
def test_any_bucket_can_be_copied_from(s3, bucket, name):
    weft("mkdir", f"/{name}")
    source = {"Bucket": name, "Key": "a b/é+?"}
    s3.put_object(**source, Body=b"data")
    s3.copy_object(Bucket=bucket, Key="f", CopySource=source)
    upload, _ = begin(s3, bucket, [])
    assert (
        read(s3, bucket, "f") == b"data"
        and status(s3.upload_part_copy, **upload, PartNumber=1, CopySource=source) == 200
    )


def test_cdata_is_part_of_a_key(s3, bucket, call):
    for name in ("R", "R&D"):
        s3.put_object(Bucket=bucket, Key=name)
    assert call("POST", "?delete", b"<Delete><Object><Key>R<![CDATA[&D]]></Key></Object></Delete>").status == 200
    assert keys(s3, bucket) == ["R"]


def test_headers_in_unusual_forms(call):
    sent = {"Expires": "0", "Content-Disposition": 'attachment; filename="é.txt"'}
    assert call("PUT", "/f", b"data", sent | {"x-amz-checksum-sha512": b64(bytes(64))}).status == 400
    assert (
        call("PUT", "/f", b"data", sent | {"x-amz-checksum-sha512": b64(hashlib.sha512(b"data").digest())}).status
        == 200
    )

    got = call("GET", "/f?versionId=", headers={"Range": "bytes=0-0,2-3", "If-Modified-Since": "yesterday"})
    assert (got.status, got.data) == (200, b"data")
    assert {name: got.headers[name].encode("latin-1").decode() for name in sent} == sent
    assert call("GET", "/f", headers={"If-Modified-Since": "Thu, 1 Jan 2099 00:00:00 GMT"}).status == 304
    assert call("HEAD", "/f", headers={"Range": "bytes=0-1"}).status == 206 == call("HEAD", "/f?partNumber=1").status


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_form_stores_its_file_within_its_policy(s3, gateway, key, bucket, version):
    fields = {"Content-Type": "text/csv", "x-amz-meta-a": "b", "success_action_status": "201"}
    conditions = [{name: value} for name, value in fields.items()] + [["content-length-range", 1, 6 * MIB]]
    client = gateway.client(key, signature_version=version)
    form = client.generate_presigned_post(bucket, "in/${filename}", fields, conditions)

    def post(data, url=form["url"], cut=None, **changed):
        body, kind = urllib3.encode_multipart_formdata(form["fields"] | changed | {"file": ("é.csv", data)})
        return HTTP.request("POST", url, body=body[:cut], headers={"Content-Type": kind}).status

    signature = {"x-amz-signature" if version == "s3v4" else "signature": "AAAA"}
    assert [post(b""), post(bytes(6 * MIB + 1)), post(b"x" * 500, cut=-100)] == [400] * 3
    assert [post(b"x", key="out/f"), post(b"x", extra="1"), post(b"x", **signature), post(b"x", form["url"] + "x")] == [
        403
    ] * 4
    assert keys(s3, bucket) == []

    data = os.urandom(6 * MIB)
    assert post(data) == 201
    got = s3.get_object(Bucket=bucket, Key="in/é.csv")
    assert (got["Body"].read(), got["ContentType"], got["Metadata"]) == (data, "text/csv", {"a": "b"})


def test_cors_rules_decide_what_a_page_may_ask(s3, second_gateway, bucket, call):
    def preflight(origin, method="PUT", headers="content-type"):
        asked = {"Origin": origin, "Access-Control-Request-Method": method, "Access-Control-Request-Headers": headers}
        response = HTTP.request("OPTIONS", f"{second_gateway.url}/{bucket}/f", headers=asked)
        return response.status, response.headers.get("Access-Control-Allow-Origin")

    page = "https://app.example"
    rule = {"AllowedOrigins": ["https://*.example"], "AllowedMethods": ["GET", "PUT"], "AllowedHeaders": ["content-*"]}
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [rule] and preflight(page) == (200, page)
    assert {preflight("https://other"), preflight(page, "DELETE"), preflight(page, headers="x-a")} == {(403, None)}
    assert call("GET", "/missing", headers={"Origin": page}).headers["Access-Control-Allow-Origin"] == page

    s3.delete_bucket_cors(Bucket=bucket)
    assert preflight(page) == (403, None) and status(s3.get_bucket_cors, Bucket=bucket) == 404


def test_a_control_character_in_a_name_does_not_fail_a_plain_listing(call):
    assert call("PUT", "/a%01b").status == 200
    listing = call("GET", "?list-type=2")
    assert (listing.status, b"<Key>a\x01b</Key>" in listing.data) == (200, True)


def test_replies_that_repeat_a_key_with_a_control_character_are_xml(call):
    upload = "/a%01b?uploadId=" + ElementTree.fromstring(call("POST", "/a%01b?uploads").data).findtext("{*}UploadId")
    tag = call("PUT", upload + "&partNumber=1", b"x").headers["ETag"]
    parts = (
        f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{tag}</ETag></Part></CompleteMultipartUpload>"
    )
    for reply in call("GET", upload), call("POST", upload, parts.encode()):
        assert ElementTree.fromstring(reply.data).findtext("{*}Key") == "a\ufffdb"
    assert ElementTree.fromstring(call("GET", "/no%01ne").data).findtext("Code") == "NoSuchKey"


def test_a_carriage_return_in_a_name_survives_xml(call):
    assert call("PUT", "/Icon%0D", b"a\rb").status == 200
    assert ElementTree.fromstring(call("GET", "?list-type=2").data).findtext(".//{*}Key") == "Icon\r"
    assert call("GET", "/Icon%0D").data == b"a\rb"


def test_headers_from_a_query_or_a_form_may_have_any_letters(s3, call, bucket):
    value = 'attachment; filename="é.txt"'

    def disposition(target, method="GET"):
        return call(method, target).headers.get("Content-Disposition", "").encode("latin-1").decode()

    assert call("PUT", f"/query?content-disposition={quote(value)}", b"data", presigned=True).status == 200
    assert disposition("/query") == value

    assert call("PUT", "/plain", b"data").status == 200
    for method in ("GET", "HEAD"):
        assert disposition(f"/plain?response-content-disposition={quote(value)}", method) == value

    fields = {"Content-Disposition": value, "success_action_redirect": "http://localhost/é"}
    form = s3.generate_presigned_post(bucket, "form", fields, [{name: text} for name, text in fields.items()])
    body, kind = urllib3.encode_multipart_formdata(form["fields"] | {"file": ("f", b"data")})
    assert HTTP.request("POST", form["url"], body=body, headers={"Content-Type": kind}).status == 303
    assert disposition("/form") == value
