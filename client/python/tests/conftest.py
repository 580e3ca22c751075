"""`pytest.rs` starts a cluster for each file of tests, and names it in the environment."""

import uuid

import pytest

import weft


@pytest.fixture
def client():
    return weft.connect()


@pytest.fixture
def root(client):
    """A new directory in the cluster."""
    path = f"/{uuid.uuid4().hex}"
    client.fs.mkdir(path)
    return path
