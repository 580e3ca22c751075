"""The volume of the topics is rolled back under a running gateway."""

import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from conftest import Gateway, send, take, until, weft


def end(gateway):
    """The end of the log, or None while the gateway starts again."""
    consumer = Consumer(gateway.config | {"group.id": "other"})
    try:
        return consumer.get_watermark_offsets(TopicPartition("t", 0), 10)[1]
    except KafkaException:
        return None
    finally:
        consumer.close()


def test_a_running_consumer_gets_every_new_record():
    weft("volume", "create", "streams")
    weft("stream", "create", "t", "--partitions", 1)
    with Gateway() as gateway:
        options = {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = Consumer(gateway.config | options | {"heartbeat.interval.ms": 200})
        consumer.subscribe(["t"])
        for snapshot in ("kept", "lost"):
            send(gateway.config, "t", ["old"] * 10)
            take(consumer, 10)
            consumer.commit(asynchronous=False)
            weft("snapshot", "create", f"streams@{snapshot}")

        weft("snapshot", "rollback", "streams@kept")
        until(lambda: end(gateway) == 10)
        missing = {f"new {number}".encode() for number in range(15)}
        send(gateway.config, "t", sorted(missing))

        deadline = time.monotonic() + 60
        while missing:
            assert time.monotonic() < deadline, missing
            missing -= {message.value() for message in consumer.consume(15, 0.1)}
        consumer.close()


def test_a_running_idempotent_producer_goes_on():
    weft("volume", "create", "events")
    weft("stream", "create", "t", "--streams", "/events")
    with Gateway("--streams", "/events") as gateway:
        producer = Producer(gateway.config | {"enable.idempotence": True})
        errors = []

        def produce():
            producer.produce("t", "value", on_delivery=lambda error, _: errors.append(error))
            producer.flush(60)

        for snapshot in ("kept", "lost"):
            produce()
            weft("snapshot", "create", f"events@{snapshot}")
        weft("snapshot", "rollback", "events@kept")
        produce()
        assert errors == [None] * 3
        until(lambda: end(gateway) == 2)


def test_a_gateway_leaves_the_path_of_a_deleted_volume_free(tmp_path):
    weft("volume", "create", "plant")
    log = tmp_path / "log"
    with log.open("w") as errors, Gateway("--streams", "/plant/streams", stderr=errors) as gateway:
        weft("volume", "delete", "plant", "--yes")
        until(lambda: "is gone" in log.read_text() or "plant" in weft("ls", "/"))

        weft("volume", "create", "plant")
        weft("stream", "create", "t", "--streams", "/plant/streams")
        until(lambda: end(gateway) == 0)
