"""`clients.rs` starts a cluster and the mounts `$A` and `$B`. The tests start their gateways."""

import json
import os
import subprocess
import uuid
from pathlib import Path

import boto3
import botocore.config
import pytest

os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull, NO_PROXY="127.0.0.1,localhost")


def weft(*args, **options):
    return subprocess.run(["weft", *map(str, args)], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def new_key(*args, **options):
    return json.loads(weft("key", "create", "--json", *args, **options))


class Gateway:
    def __init__(self, *args, prefix=()):
        command = [*prefix, "weft", "gateway", "--s3", ":0", *args]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.url = self.process.stdout.readline().split()[-1]

    def client(self, key, verify=None, **config):
        return boto3.client(
            "s3",
            endpoint_url=self.url,
            region_name="us-east-1",
            aws_access_key_id=key["access_key"],
            aws_secret_access_key=key["secret_key"],
            verify=verify,
            config=botocore.config.Config(retries={"total_max_attempts": 1}, **config),
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.terminate()
            assert self.process.wait(60) == 0


def status(call, **arguments):
    """The HTTP status of a call, whether it succeeds or not."""
    try:
        return call(**arguments)["ResponseMetadata"]["HTTPStatusCode"]
    except botocore.exceptions.ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def read(s3, bucket, key, **more):
    return s3.get_object(Bucket=bucket, Key=key, **more)["Body"].read()


def keys(s3, bucket, **more):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, **more)
    return [found["Key"] for page in pages for found in page.get("Contents", [])]


@pytest.fixture(scope="session")
def key():
    return new_key()


@pytest.fixture(scope="session")
def gateway():
    with Gateway() as started:
        yield started


@pytest.fixture(scope="session")
def second_gateway():
    with Gateway() as started:
        yield started


@pytest.fixture(scope="session")
def s3(gateway, key):
    return gateway.client(key)


@pytest.fixture(scope="session")
def other(second_gateway, key):
    return second_gateway.client(key)


@pytest.fixture
def bucket(s3):
    name = uuid.uuid4().hex
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def mounted(bucket):
    return Path(os.environ["A"], bucket)
