"""The overview follows the cluster by itself, also without a quorum."""

import os
import signal

import pytest
from conftest import Server
from playwright.sync_api import expect


@pytest.fixture
def other_gateway():
    with Server("gateway", "--ui", ":0") as server:
        yield server


def test_failed_nodes_appear_without_a_reload(sign_in, other_gateway):
    page, nodes = sign_in("admin"), [int(pid) for pid in os.environ["NODE_PIDS"].split()]
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto("/nodes")
    page.get_by_role("button", name="Drain").last.click()
    page.get_by_role("button", name="Stop draining").click()
    expect(page.get_by_role("status")).to_contain_text("takes data again")
    page.goto("/")
    verdict = page.locator(".verdict")
    expect(verdict).to_contain_text("Healthy")
    os.kill(nodes[2], signal.SIGKILL)
    expect(verdict).to_contain_text("2 of 3 nodes answer", timeout=1000 * int(os.environ["NOTICE_SECONDS"]))
    expect(verdict).to_contain_text("Next:")
    os.kill(nodes[0], signal.SIGKILL)
    expect(verdict).to_contain_text("there is no quorum")
    assert page.goto("/nodes").ok and page.get_by_text("no answer").count() == 2
    page.goto("/")
    expect(verdict).to_contain_text("there is no quorum")

    # This gateway has not seen the session, and must ask the cluster.
    reply = page.request.get(other_gateway.url)
    assert reply.status == 503 and "could not check your session: the cluster does not answer" in reply.text()
