"""`/streams` mirrors the volume of an edge site. The link is cut while the file `$CUT` exists."""

import os
import time
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from conftest import Gateway, send, take, until, weft, weft_json


def error_of_one(producer, topic):
    errors = []
    producer.produce(topic, "v", on_delivery=lambda error, _: errors.append(error and error.name()))
    assert producer.flush(60) == 0
    return errors[0]


def test_a_consumer_on_the_mirror_gets_every_record():
    cut, sent = Path(os.environ["CUT"]), {}

    def produce(seconds):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for partition in (0, 1):
                producer.produce("sensors", os.urandom(100), partition=partition, on_delivery=delivered)
            assert producer.flush(30) == 0

    def delivered(error, message):
        assert not error
        sent[message.partition(), message.offset()] = message.value()

    with Gateway("--connect", os.environ["EDGE_CONNECT"]) as edge, Gateway() as cloud:
        producer = Producer(edge.config | {"enable.idempotence": True})
        consumer = Consumer(cloud.config | {"group.id": "g", "auto.offset.reset": "earliest"})
        consumer.subscribe(["sensors"])
        produce(0.2)
        received = take(consumer, len(sent))
        at_edge = Consumer(edge.config | {"group.id": "edge", "enable.auto.commit": False})
        at_edge.commit(offsets=[TopicPartition("sensors", 0, 1)], asynchronous=False)
        at_edge.close()
        weft("--connect", os.environ["EDGE_CONNECT"], "stream", "create", "prompt")
        cut.touch()
        produce(int(os.environ["CUT_SECONDS"]))
        assert weft_json("stream", "show", "sensors")["records"] < len(sent)
        cut.unlink()
        received += take(consumer, len(sent) - len(received))
        assert {(message.partition(), message.offset()): message.value() for message in received} == sent
        consumer.close()

        prompt = Producer(cloud.config)
        assert error_of_one(prompt, "prompt") == "POLICY_VIOLATION"
        prompt.list_topics("prompt", 30)  # The gateway now caches it as read-only.
        weft("mirror", "promote", "streams")
        assert error_of_one(prompt, "prompt") is None

        until(lambda: "streams" not in weft("ls", "/.kafka"))
        failed_over = Consumer(cloud.config | {"group.id": "edge"})
        assert failed_over.committed([TopicPartition("sensors", 0)], 30)[0].offset == 1
        failed_over.close()
        assert send(cloud.config, "sensors", ["v"], partition=0) == [len(sent) // 2]

        # As if it had read records that the edge took after the promotion.
        ahead = Consumer(cloud.config | {"group.id": "ahead", "auto.offset.reset": "error"})
        ahead.assign([TopicPartition("sensors", 1, len(sent))])
        until(lambda: ahead.get_watermark_offsets(TopicPartition("sensors", 1), 30)[1] > len(sent), 30)
        send(cloud.config, "sensors", ["new"], partition=1)
        assert take(ahead, 1)[0].value() == b"new"
        ahead.close()
    with Gateway() as restarted:
        consumer = Consumer(restarted.config | {"group.id": "g"})
        assert consumer.committed([TopicPartition("sensors", 0)], 30)[0].offset == len(sent) // 2
        consumer.close()
