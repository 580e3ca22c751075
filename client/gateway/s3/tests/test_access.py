"""Keys, and the rights of their users, in a cluster with TLS."""

import json
import os
import subprocess
import time

import pytest
import urllib3
from botocore.exceptions import BotoCoreError
from conftest import Gateway, keys, new_key, read, status, weft


@pytest.fixture(scope="module")
def ada(tmp_path_factory):
    """The environment of a user who is not an administrator."""
    credential = tmp_path_factory.mktemp("ada") / "credential"
    weft("user", "add", "ada", "--uids", "1000", "--gids", "1000", "--out", credential)
    return os.environ | {"WEFT_CREDENTIAL": str(credential)}


def test_a_completion_at_a_full_quota_needs_no_right_to_list_the_volume(ada, s3, tmp_path):
    weft("user", "add", "front", "--role", "gateway", "--uids", "900", "--gids", "900", "--out", tmp_path / "front")
    weft("volume", "create", "inbox")
    os.chmod(os.path.join(os.environ["A"], "inbox"), 0o733)
    data = os.urandom(5 << 20)

    with Gateway("--credential", tmp_path / "front") as gateway:
        user = gateway.client(new_key("--user", "ada"))
        upload = {"Bucket": "inbox", "Key": "f"}
        upload["UploadId"] = user.create_multipart_upload(**upload)["UploadId"]
        parts = [{"PartNumber": n, "ETag": user.upload_part(**upload, PartNumber=n, Body=data)["ETag"]} for n in (1, 2)]

        # It fails after it has emptied the first part.
        weft("volume", "quota", "inbox", "--bytes", 8 << 20)
        with pytest.raises(user.exceptions.ClientError, match="QuotaExceeded"):
            user.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        weft("volume", "quota", "inbox", "--bytes", (10 << 20) + 2000)
        user.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})

    assert read(s3, "inbox", "f") == data * 2
    assert "pin-" not in weft("snapshot", "list", "inbox")


def test_a_user_has_the_same_rights_as_on_a_mount(ada, gateway, s3, bucket, mounted):
    user = gateway.client(new_key("--user", "ada"))

    def may(*command):
        return subprocess.run(command, user=1000, group=1000, extra_groups=[], capture_output=True).returncode == 0

    outcomes = set()
    for directory in (0o700, 0o711, 0o733, 0o744, 0o755, 0o777, 0o1777):
        for file, acl in ((0o600, ""), (0o644, ""), (0o600, "u:1000:r"), (0o644, "u:1000:-")):
            name = f"{directory:o}-{file:o}-{acl}"
            (path := mounted / name).mkdir()
            for each in ("f", "g"):
                (path / each).write_bytes(b"data")
                (path / each).chmod(file)
                if acl:
                    subprocess.run(["setfacl", "-m", acl, path / each], check=True)
            path.chmod(directory)
            readable, listable = may("cat", path / "f"), may("ls", "-l", path)
            assert (status(user.get_object, Bucket=bucket, Key=f"{name}/f") == 200) == readable, name
            if status(user.list_objects_v2, Bucket=bucket, Prefix=f"{name}/") == 200:
                assert bool(keys(user, bucket, Prefix=f"{name}/")) == listable, name
            else:
                assert not listable, name
            writable = may("touch", path / "new")
            assert (status(user.put_object, Bucket=bucket, Key=f"{name}/put") == 200) == writable, name
            copied = status(user.copy_object, Bucket=bucket, Key=f"{name}/copy", CopySource=f"{bucket}/{name}/f")
            assert (copied == 200) == (readable and writable), name
            removable = may("unlink", path / "g")
            assert (status(user.put_object, Bucket=bucket, Key=f"{name}/f") == 200) == removable, name
            assert (status(user.delete_object, Bucket=bucket, Key=f"{name}/f") == 204) == removable, name
            outcomes.add((readable, writable, removable))
    assert len(outcomes) == 6
    assert (mounted / "777-600-/put").stat().st_uid == 1000
    with pytest.raises(user.exceptions.ClientError, match='AccessDenied.*may not read "700-600-/"'):
        keys(user, bucket)
    assert len(user.list_objects_v2(Bucket=bucket, Delimiter="/")["CommonPrefixes"]) == 28

    (groups := mounted / "streams/.@kafka/groups").mkdir(0o700, parents=True)
    (groups / "g.json").touch()
    (mounted / "streams/f").touch()
    assert keys(user, bucket, Prefix="streams/") == ["streams/f"]
    assert keys(user, bucket, Prefix="streams/.@kafka/groups/", Delimiter="/") == []

    (mounted / "topic/0").mkdir(parents=True)
    (mounted / "topic/0/lock").touch(0o600)
    assert keys(user, bucket, Prefix="topic/0/l") == ["topic/0/lock"]
    (mounted / "topic/topic.json").touch()
    assert keys(user, bucket, Prefix="topic/0/l") == []
    assert "topic/0/lock" not in keys(user, bucket, Prefix="topic/")
    assert "topic/0/lock" in keys(s3, bucket, Prefix="topic/")

    (mounted / "streams/dangling").symlink_to("nothing")
    (mounted / "streams/link").symlink_to("../700-600-/f")
    with pytest.raises(user.exceptions.ClientError, match='AccessDenied.*may not read "streams/link/"'):
        keys(user, bucket, Prefix="streams/")
    level = user.list_objects_v2(Bucket=bucket, Prefix="streams/", Delimiter="/")
    assert {"Prefix": "streams/link/"} in level["CommonPrefixes"]
    assert status(user.list_objects_v2, Bucket=bucket, Prefix="streams/link/", Delimiter="/") == 403
    assert keys(user, bucket, Prefix="streams/d") == []

    mounted.parent.chmod(0o755)
    assert status(user.create_bucket, Bucket="not-allowed") == 403


def test_an_upload_belongs_to_its_user(ada, gateway, s3, bucket, mounted):
    user = gateway.client(new_key("--user", "ada"))
    (mounted / "open").mkdir()
    (mounted / "open").chmod(0o777)
    target = {"Bucket": bucket, "Key": "open/f"}
    own = target | {"UploadId": user.create_multipart_upload(**target)["UploadId"]}
    foreign = target | {"UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    assert status(user.upload_part, **foreign, PartNumber=1) == status(user.abort_multipart_upload, **foreign) == 403
    assert [each["UploadId"] for each in user.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [own["UploadId"]]
    part = {"PartNumber": 1, "ETag": user.upload_part(**own, PartNumber=1, Body=b"data")["ETag"]}
    user.complete_multipart_upload(**own, MultipartUpload={"Parts": [part]})
    assert read(s3, bucket, "open/f") == b"data"


def test_a_refused_deletion_of_a_bucket_keeps_its_uploads(ada, gateway, s3, bucket, mounted):
    user = gateway.client(new_key("--user", "ada"))
    mounted.parent.chmod(0o755)
    mounted.chmod(0o777)
    upload = {"Bucket": bucket, "Key": "f"}
    upload["UploadId"] = user.create_multipart_upload(**upload)["UploadId"]
    assert (status(user.delete_bucket, Bucket=bucket), status(user.list_parts, **upload)) == (403, 200)
    assert (status(s3.delete_bucket, Bucket=bucket), status(s3.head_bucket, Bucket=bucket)) == (204, 404)


def test_users_manage_only_their_own_keys(ada, key):
    own = new_key(env=ada)
    listed = weft("key", "list", "--json", env=ada)
    assert {each["user"] for each in json.loads(listed)} == {"ada"} and own["secret_key"] not in listed
    for command in (["create", "--user", "admin"], ["revoke", key["access_key"]]):
        with pytest.raises(subprocess.CalledProcessError):
            weft("key", *command, env=ada)
    weft("key", "revoke", own["access_key"], env=ada)
    assert own["access_key"] not in weft("key", "list")


def test_revoked_keys_and_users_are_refused(gateway, tmp_path):
    weft("user", "add", "bert", "--uids", "1001", "--out", tmp_path / "bert")
    made = [new_key(), new_key("--user", "bert")]
    clients = [gateway.client(each) for each in made]
    assert [status(client.list_buckets) for client in clients] == [200, 200]
    assert status(gateway.client(made[0] | {"secret_key": "wrong"}).list_buckets) == 403

    target = {"Bucket": "revoked", "Key": "large"}
    clients[0].create_bucket(Bucket="revoked")
    clients[0].put_object(**target, Body=bytes(64 << 20))
    download = clients[0].get_object(**target)["Body"]

    weft("key", "revoke", made[0]["access_key"])
    weft("user", "revoke", "bert")
    time.sleep(5)
    assert [status(client.list_buckets) for client in clients] == [403, 403]
    with pytest.raises(BotoCoreError):
        download.read()


def test_a_policy_holds(gateway, tmp_path):
    for user in ("anna", "intern"):
        weft("user", "add", user, "--group", "risk", "--uids", "0", "--out", tmp_path / user)
    anna, intern = (gateway.client(new_key("--user", user)) for user in ("anna", "intern"))
    weft("volume", "create", "guarded")
    weft("mkdir", "/guarded/risk")
    weft("policy", "create", "risk", "--read", "g:risk & !u:intern", "--write", "u:anna")
    weft("policy", "attach", "risk", "/guarded/risk")
    target, data = {"Bucket": "guarded", "Key": "risk/f"}, b"x" * 100_000
    anna.put_object(**target, Body=data, Tagging="a=b")
    upload = target | {"UploadId": anna.create_multipart_upload(**target)["UploadId"]}
    part = {"PartNumber": 1, "ETag": anna.upload_part(**upload, PartNumber=1, Body=data)["ETag"]}
    anna.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    anna.copy_object(Bucket="guarded", Key="copy", CopySource=target)
    assert read(anna, "guarded", "risk/f") == data == read(intern, "guarded", "copy")
    for call in (intern.get_object, intern.head_object, intern.put_object, intern.delete_object):
        assert status(call, **target) == 403
    for call in (intern.get_object_tagging, intern.delete_object_tagging, intern.get_object_acl):
        assert status(call, **target) == 403
    assert status(intern.copy_object, Bucket="guarded", Key="out", CopySource=target) == 403
    assert status(intern.list_objects_v2, Bucket="guarded") == 403
    assert keys(intern, "guarded", Delimiter="/") == ["copy"]

    anna.delete_object(**target)
    assert keys(anna, "guarded") == ["copy"] and "risk" in weft("ls", "/guarded")


def test_cors_works_under_a_policy_and_a_hidden_bucket_has_its_name(gateway, tmp_path):
    weft("tenant", "create", "lab")
    weft("user", "add", "lena", "--tenant", "lab", "--out", tmp_path / "lena")
    weft("tenant", "create", "prod")
    weft("volume", "create", "hidden", "--tenant", "prod")
    assert status(gateway.client(new_key("--user", "lena")).create_bucket, Bucket="hidden") == 409

    weft("volume", "create", "closed")
    rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["PUT"]}
    gateway.client(new_key()).put_bucket_cors(Bucket="closed", CORSConfiguration={"CORSRules": [rule]})
    weft("policy", "create", "lena", "--read", "u:lena", "--write", "u:lena")
    weft("policy", "attach", "lena", "/closed")
    asked = {"Origin": "https://app.example", "Access-Control-Request-Method": "PUT"}
    assert urllib3.request("OPTIONS", f"{gateway.url}/closed/f", headers=asked).status == 200
