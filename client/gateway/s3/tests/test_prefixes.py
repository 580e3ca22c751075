"""Prefixes are directories, which come and go with their keys."""

import concurrent.futures
import os
import random
import subprocess

import pytest
from conftest import keys, read, status


def prefixes(s3, bucket, prefix=""):
    page = s3.list_objects_v2(Bucket=bucket, Prefix=prefix, Delimiter="/")
    return [found["Prefix"] for found in page.get("CommonPrefixes", [])]


def delete_all(s3, bucket):
    objects = [{"Key": name} for name in keys(s3, bucket)]
    assert "Errors" not in s3.delete_objects(Bucket=bucket, Delete={"Objects": objects})


@pytest.mark.parametrize("seed", range(int(os.environ.get("WEFT_ROUNDS", 40)) // 20))
def test_concurrent_changes_agree_with_a_sorted_map(s3, other, bucket, mounted, seed):
    rng = random.Random(seed)
    names = ["a/", "a/b/", "a/b/c/", "a/b/c/x", "a/b/x", "a/x", "a/d/x", "a/d/", "e/f/x", "e/f/"]
    model = {}

    def change(name, values):
        """Each key has one writer in a round, so its last change counts."""
        for client, value in values:
            if value is None:
                client.delete_object(Bucket=bucket, Key=name)
            else:
                client.put_object(Bucket=bucket, Key=name, Body=value)

    with concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
        for _ in range(15):
            share, plans = rng.choice([0.1, 0.5]), {}
            for name in rng.sample(names, rng.randint(2, len(names))):
                value = b"" if name.endswith("/") else rng.randbytes(4)
                plans[name] = [(rng.choice([s3, other]), value if rng.random() < share else None) for _ in range(2)]
            list(pool.map(change, plans, plans.values()))
            model = {
                name: value
                for name, value in (model | {name: plan[-1][1] for name, plan in plans.items()}).items()
                if value is not None
            }

            assert [(name, read(other, bucket, name)) for name in keys(s3, bucket)] == sorted(model.items())
            assert prefixes(s3, bucket) == sorted({name[:2] for name in model})
            directories = {name[: at + 1] for name in model for at, letter in enumerate(name) if letter == "/"}
            assert {f"{path.relative_to(mounted)}/" for path in mounted.rglob("*") if path.is_dir()} == directories


def test_a_name_that_is_not_utf8_fails_only_the_listings_that_would_lack_it(s3, bucket, mounted):
    s3.put_object(Bucket=bucket, Key="a/good")
    (misnamed := mounted / os.fsdecode(b"a/bad\xff")).touch()

    for query in ({}, {"Prefix": "a/", "Delimiter": "/"}):
        with pytest.raises(s3.exceptions.ClientError, match="NameNotUtf8.*a/bad"):
            keys(s3, bucket, **query)
    assert prefixes(s3, bucket) == ["a/"] and keys(s3, bucket, Prefix="a/g") == ["a/good"]
    misnamed.unlink()


def test_a_nested_volume_fails_the_requests_that_would_enter_it(s3, bucket):
    s3.put_object(Bucket=bucket, Key="a/good")
    subprocess.run(["weft", "volume", "create", f"{bucket}-in", "--at", f"/{bucket}/a/in"], check=True)

    for query in ({}, {"Prefix": "a/in/"}, {"Prefix": "a/in/below/", "Delimiter": "/"}):
        with pytest.raises(s3.exceptions.ClientError, match="OtherVolume.*a/in/"):
            keys(s3, bucket, **query)
    assert prefixes(s3, bucket, "a/") == ["a/in/"] and keys(s3, bucket, Prefix="a/g") == ["a/good"]

    for call in (s3.get_object, s3.head_object, s3.delete_object, s3.get_object_tagging, s3.put_object):
        assert status(call, Bucket=bucket, Key="a/in/f") == 409
    with pytest.raises(s3.exceptions.ClientError, match="nested volume"):
        s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/a/in/f")
    assert status(s3.head_object, Bucket=bucket, Key="a/in") == 404


def test_a_tree_with_markers_is_deleted_in_one_request(s3, bucket, mounted):
    for table in range(8):
        for name in ("", "a=1/", "a=1/b=1/", "a=1/b=1/f", "a=1/b=2/", "a=1/b=2/f"):
            s3.put_object(Bucket=bucket, Key=f"{table}/{name}")
    delete_all(s3, bucket)
    assert list(mounted.iterdir()) == []


def test_what_a_killed_request_leaves_is_no_prefix_and_no_obstacle(s3, bucket, mounted):
    for top in "abc":
        (mounted / top / "left").mkdir(parents=True)
        for path in (mounted / top, mounted / top / "left"):
            os.setxattr(path, "user.s3.directory", b"implicit")
    os.setxattr(mounted / "a/left", "user.s3.claim", b"1")
    assert prefixes(s3, bucket) == [] == keys(s3, bucket)

    assert status(s3.put_object, Bucket=bucket, Key="a") == 200
    s3.delete_object(Bucket=bucket, Key="b/")
    s3.delete_object(Bucket=bucket, Key="c/left/key")
    assert [path.name for path in mounted.iterdir()] == ["a"]


def test_a_tree_from_a_mount_goes_with_its_keys_unless_it_has_permissions_or_a_marker(s3, bucket, mounted):
    script = """
        mkdir acl given; mkdir -m 700 private; chown 1000 given; setfacl -d -m u:1000:rwx acl
        for top in plain acl marked given private; do mkdir -p $top/year=1/day=2; touch $top/year=1/day=2/f; done
    """
    subprocess.run(["bash", "-ec", script], cwd=mounted, check=True)
    s3.put_object(Bucket=bucket, Key="marked/")

    for name in keys(s3, bucket):
        if name != "marked/":
            s3.delete_object(Bucket=bucket, Key=name)
    assert keys(s3, bucket) == ["marked/"] == prefixes(s3, bucket)
    assert sorted(path for path, _, _ in os.walk(mounted))[1:] == [
        f"{mounted}/{name}" for name in ("acl", "given", "marked", "private")
    ]
