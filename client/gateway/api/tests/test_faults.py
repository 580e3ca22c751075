"""Sixteen processes log to one run through two gateways, and one gateway is killed."""

import multiprocessing

import requests
from conftest import Gateway, wait_until

WRITERS = 16
BATCHES = 60
POINTS = 5


def write(writer, servers, run, acknowledged, failovers):
    server = servers[writer % 2]
    for batch in range(BATCHES):
        steps = range(batch * POINTS, (batch + 1) * POINTS)
        metrics = [{"key": k, "value": writer, "timestamp": 1, "step": s} for s in steps for k in ("all", f"w{writer}")]
        body = {"run_id": run, "metrics": metrics, "params": [{"key": f"p{writer}-{batch}", "value": "v"}]}
        try:
            reply = server.request("POST", "runs/log-batch", json=body)
        except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError):
            server = servers[1]
            failovers[writer] = 1
            reply = server.request("POST", "runs/log-batch", json=body)

        assert reply.ok, reply.text
        acknowledged[writer] += 1


def test_no_acknowledged_point_is_lost_or_doubled(ours, key, client, run):
    context = multiprocessing.get_context("fork")
    acknowledged = context.RawArray("i", WRITERS)
    failovers = context.RawArray("i", WRITERS)

    with Gateway() as doomed:
        shared = ([doomed.mlflow(key), ours], run, acknowledged, failovers)
        writers = [context.Process(target=write, args=(n, *shared), daemon=True) for n in range(WRITERS)]
        for writer in writers:
            writer.start()
        wait_until(lambda: sum(acknowledged[::2]) >= WRITERS * BATCHES // 8)
        doomed.process.kill()
        doomed.process.wait()

    for writer in writers:
        writer.join(240)
    assert [writer.exitcode for writer in writers] == [0] * WRITERS and any(failovers)

    steps = range(BATCHES * POINTS)
    points = sorted((each.value, each.step) for each in client.get_metric_history(run, "all"))
    assert points == [(writer, step) for writer in range(WRITERS) for step in steps]
    for writer in range(WRITERS):
        assert sorted(each.step for each in client.get_metric_history(run, f"w{writer}")) == list(steps)

    data = client.get_run(run).data
    assert data.metrics == {"all": WRITERS - 1} | {f"w{writer}": writer for writer in range(WRITERS)}
    assert len(data.params) == WRITERS * BATCHES
