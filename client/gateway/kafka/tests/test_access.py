"""Logins, TLS, and the rights of users."""

import contextlib
import http.client
import os
import ssl
import subprocess
from pathlib import Path

import kafka
import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from conftest import Gateway, error_of, metrics, read, send, stored, until, weft, weft_json

STREAMS = Path(os.environ["MOUNT"], "streams")
CERTIFICATE = (
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert -subj /CN=gateway "
    "-addext subjectAltName=IP:127.0.0.1"
)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    subprocess.run(["openssl", *CERTIFICATE.split()], cwd=home, check=True)
    weft("user", "add", "ada", "--uids", "1000", "--gids", "1000", "--out", home / "ada")
    weft("user", "add", "gateway", "--role", "gateway", "--uids", "0", "--gids", "0", "--out", home / "gateway")
    return home


@pytest.fixture(scope="module")
def gateway(home):
    with Gateway("--credential", home / "gateway", "--tls-cert", home / "cert", "--tls-key", home / "key") as started:
        started.config |= {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "ssl.ca.location": home / "cert"}
        yield started


def login(gateway, *args):
    key = weft_json("key", "create", *args)
    return gateway.config | {"sasl.username": key["access_key"], "sasl.password": key["secret_key"]}


def refused(config):
    errors = []
    client = Producer(config | {"error_cb": errors.append})
    until(lambda: client.poll(0.1) is not None and "_AUTHENTICATION" in [error.name() for error in errors])


def test_rights_are_those_of_the_directory(gateway, name):
    ada, admin = login(gateway, "--user", "ada"), login(gateway)
    for mode, reads, writes in [(0o700, False, False), (0o755, True, False), (0o733, False, True), (0o777, True, True)]:
        weft("stream", "create", topic := f"{name}-{mode:o}")
        (STREAMS / topic).chmod(mode)
        assert send(admin, topic, ["first"]) == [0]
        assert send(ada, topic, ["second"]) == [1 if writes else "TOPIC_AUTHORIZATION_FAILED"]
        assert (topic in AdminClient(ada).list_topics(timeout=30).topics) == (reads or writes)
        consumer = Consumer(ada | {"group.id": topic, "enable.auto.commit": False})
        consumer.assign([TopicPartition(topic, 0, 0)]) if writes or reads else consumer.subscribe([topic])
        message = consumer.poll(30)
        assert message.value() == b"first" if reads else message.error().name() == "TOPIC_AUTHORIZATION_FAILED"
        consumer.close()
    own, foreign = (Consumer(user | {"group.id": name}) for user in (admin, ada))
    own.commit(offsets=[TopicPartition(f"{name}-700", 0, 1)], asynchronous=False)
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        foreign.commit(offsets=[TopicPartition(f"{name}-755", 0, 1)], asynchronous=False)
    client = AdminClient(ada)
    assert error_of(client.create_topics([NewTopic(name, 1)])) == "TOPIC_AUTHORIZATION_FAILED"
    STREAMS.chmod(0o777)
    assert error_of(client.delete_topics([f"{name}-755"])) == "TOPIC_AUTHORIZATION_FAILED"
    assert send(ada, name, ["mine"]) == [0] and (STREAMS / name).stat().st_uid == 1000
    assert error_of(client.delete_topics([name])) is None


def test_only_the_readers_of_a_topic_see_its_groups(home: Path, name: str) -> None:
    streams = ("--streams", f"/{name}")
    groups = f"/{name}/.@kafka/groups"
    weft("user", "add", "eve", "--out", home / "eve")
    eve = ("--credential", home / "eve")
    weft("mkdir", f"/{name}")
    weft("mkdir", "-m", "700", f"/{name}/closed")
    for topic in ("open", "closed"):
        weft("stream", "create", topic, *streams)
        weft("stream", "produce", topic, *streams, input="a\nb\nc\n")
    # As an earlier release left it.
    weft("mkdir", "-p", groups)

    with Gateway(*streams) as gateway:
        gateway.config |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        for topic in ("open", "closed"):
            consumer = Consumer(login(gateway) | {"group.id": topic})
            consumer.commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
            consumer.close()

        closed, shared = weft_json("stream", "groups", *streams)
        assert (closed["lag"], shared["lag"]) == (2, 2)
        assert weft_json(*eve, "stream", "groups", *streams) == [shared]

    weft("stream", "delete", "closed", *streams, "--yes")
    weft(*eve, "get", "-r", f"/{name}", home / name)
    assert list((home / name).glob("open/0/*.log")) and not list((home / name).glob(".@kafka/groups/*"))

    weft("share", f"/{name}", "--with", "u:eve")
    with pytest.raises(subprocess.CalledProcessError):
        weft(*eve, "cat", f"{groups}/closed.json")


def test_a_key_is_needed_and_can_be_revoked(gateway, home, topic):
    config = login(gateway)
    refused(config | {"sasl.password": "wrong"})
    options = {"bootstrap_servers": gateway.address, "ssl_cafile": str(home / "cert")}
    sasl = {"sasl_plain_username": config["sasl.username"], "sasl_plain_password": config["sasl.password"]}
    producer = kafka.KafkaProducer(**options, **sasl, security_protocol="SASL_SSL", sasl_mechanism="PLAIN")
    assert producer.send(topic, b"v").get(30).offset == 0
    producer.close()
    anonymous = gateway.config | {"security.protocol": "SSL", "message.timeout.ms": 1000}
    assert send(anonymous, topic, ["v"]) == ["_MSG_TIMED_OUT"]
    errors = []
    consumer = Consumer(config | {"group.id": topic, "error_cb": errors.append})
    consumer.assign([TopicPartition(topic, 0, 0)])
    assert consumer.poll(30).value() == b"v"
    weft("key", "revoke", config["sasl.username"])
    until(lambda: consumer.poll(0.1) is None and "_AUTHENTICATION" in [error.name() for error in errors])


def test_the_command_line_goes_through_the_gateway(gateway, topic):
    def key_ids():
        return [line.split()[0] for line in weft("key", "list").splitlines()]

    config, keys = login(gateway), key_ids()
    send(config, topic, ["a"])
    weft("stream", "produce", topic, input="b\n")
    assert [message.value() for message in read(config, topic, 2)] == [b"a", b"b"] and len(stored(topic)) == 2
    assert key_ids() == keys


def test_a_policy_holds(gateway, home, topic):
    for user in ("anna", "intern"):
        weft("user", "add", user, "--group", "risk", "--uids", "0", "--out", home / user)
    anna, intern = login(gateway, "--user", "anna"), login(gateway, "--user", "intern")
    weft("policy", "create", "risk", "--read", "g:risk & !u:intern", "--write", "u:anna")
    weft("policy", "attach", "risk", f"/streams/{topic}")
    assert send(anna, topic, ["secret"]) == [0] and read(anna, topic, 1)[0].value() == b"secret"
    assert send(intern, topic, ["v"]) == ["TOPIC_AUTHORIZATION_FAILED"]
    consumer = Consumer(intern | {"group.id": topic})
    consumer.subscribe([topic])
    assert consumer.poll(30).error().name() == "TOPIC_AUTHORIZATION_FAILED"
    consumer.close()
    weft("policy", "set", "risk", "--read", "g:risk")
    until(lambda: topic in AdminClient(intern).list_topics(timeout=30).topics)
    assert read(intern, topic, 1)[0].value() == b"secret"


def test_all_ports_follow_a_renewed_certificate_and_have_a_health_check(tmp_path, name):
    def issue():
        subprocess.run(["openssl", *CERTIFICATE.split()], cwd=tmp_path, check=True)
        context = ssl.create_default_context(cafile=tmp_path / "cert")
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        return context

    def get(address, path, context):
        connection = http.client.HTTPSConnection(address, context=context)
        with contextlib.suppress(ssl.SSLCertVerificationError), contextlib.closing(connection):
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    issue()
    streams = ["--streams", f"/{name}"]
    weft("stream", "create", "t", *streams)
    with Gateway("--ui", ":0", "--tls-cert", tmp_path / "cert", "--tls-key", tmp_path / "key", *streams) as gateway:
        console = gateway.process.stdout.readline().split("://")[-1].strip()
        renewed = issue()
        until(lambda: get(gateway.address, "/.weft/health", renewed) == "ok\n")
        assert 'weft_listener_connections{protocol="console"} 1' in get(console, "/.weft/metrics", renewed)

        # This producer accepts only the certificate that the gateway has announced.
        weft("stream", "produce", "t", *streams, input="a\n")
        assert len(stored("t", *streams)) == 1


def test_a_producer_cannot_delete_records_or_change_settings(gateway, topic):
    STREAMS.chmod(0o1777)
    (STREAMS / topic).chmod(0o777)
    ada = login(gateway, "--user", "ada")
    assert send(ada, topic, [b"v"]) == [0]

    admin = AdminClient(ada)
    assert error_of(admin.delete_records([TopicPartition(topic, 0, 1)])) == "TOPIC_AUTHORIZATION_FAILED"
    assert error_of(admin.create_partitions([NewPartitions(topic, 2)])) == "TOPIC_AUTHORIZATION_FAILED"
    os.chown(STREAMS / topic, 1000, 1000)
    until(lambda: error_of(admin.create_partitions([NewPartitions(topic, 2)])) is None)


def test_metrics_name_no_topic_unless_asked(home, topic):
    for option, label in [((), ""), (("--kafka-metric-names",), topic)]:
        with Gateway("--credential", home / "gateway", "--streams", f"/{topic}", *option) as gateway:
            gateway.config |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
            send(login(gateway), topic, [b"v"])
            assert metrics(gateway)[f'weft_kafka_produced_records_total{{topic="{label}"}}'] == 1


def test_another_tenant_cannot_see_or_delete_a_group(home):
    for tenant in ("lab", "prod"):
        weft("tenant", "create", tenant)
    weft("user", "add", "lab", "--tenant", "lab", "--uids", "0", "--gids", "0", "--out", home / "lab")
    weft("volume", "create", "prod", "--tenant", "prod")
    weft("mkdir", "/shared")
    weft("volume", "create", "secret", "--tenant", "prod", "--at", "/shared/secret")

    for streams in ("/prod", "/shared"):
        weft("stream", "create", "secret", "--streams", streams)
        with Gateway("--streams", streams) as gateway:
            gateway.config |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
            consumer = Consumer(login(gateway) | {"group.id": "payroll"})
            consumer.commit(offsets=[TopicPartition("secret", 0, 0)], asynchronous=False)
            consumer.close()

            other = AdminClient(login(gateway, "--user", "lab"))
            assert other.list_consumer_groups().result(30).valid == []
            assert error_of(other.delete_consumer_groups(["payroll"])) == "GROUP_AUTHORIZATION_FAILED"
