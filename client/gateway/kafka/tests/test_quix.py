"""A Quix Streams application with state is killed, loses its local state, and recovers from its changelog."""

import collections
import json
import subprocess
import sys

from confluent_kafka import Producer
from conftest import stored, until, weft, weft_json

COUNTER = """
import sys
from quixstreams import Application, State

app = Application(broker_address=sys.argv[1], consumer_group="count", state_dir=sys.argv[2], commit_interval=0.2,
                  auto_offset_reset="earliest", consumer_extra_config={"session.timeout.ms": 6000})

def count(value, state: State):
    state.set("count", state.get("count", 0) + 1)
    return state.get("count")

app.dataframe(app.topic("words")).apply(count, stateful=True).to_topic(app.topic("counts"))
app.run()
"""


def test_counts_survive_the_loss_of_local_state(gateway, tmp_path):
    weft("stream", "create", "words", "--partitions", 2)
    producer, expected = Producer(gateway.config), collections.Counter()

    def count_more(state, words):
        """Returns once the application has committed them, and has been killed."""
        application = subprocess.Popen([sys.executable, "-c", COUNTER, gateway.address, tmp_path / state])
        try:
            for part in range(3):
                for n in range(words):
                    expected[f"word-{n % (7 + part)}"] += 1
                    producer.produce("words", json.dumps(n), f"word-{n % (7 + part)}")
                producer.flush()
                until(lambda: committed() == expected.total())
        finally:
            application.kill()

    def committed():
        return sum(offset["committed"] for group in weft_json("stream", "groups") for offset in group["offsets"])

    count_more("first", 100)
    (changelog,) = [topic["topic"] for topic in weft_json("stream", "list") if topic["compacted"]]
    weft("stream", "alter", changelog, "--set", "segment.ms=100", "--set", "min.cleanable.dirty.ratio=0")
    until(lambda: weft_json("stream", "show", changelog)["records"] == len(expected))

    count_more("second", 50)
    assert {record["key"]: int(record["value"]) for record in stored("counts")} == expected
