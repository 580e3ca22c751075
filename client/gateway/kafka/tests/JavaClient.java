// Uses a gateway with Kafka's own client. Run it with assertions: java -ea -cp JARS JavaClient.java HOST:PORT

import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.serialization.*;

public class JavaClient {
    static final TopicPartition PRICES = new TopicPartition("prices", 0);
    static final TopicPartition EVENTS = new TopicPartition("events", 0);
    static String address;

    public static void main(String[] args) throws Exception {
        address = args[0];
        try (Admin admin = Admin.create(settings())) {
            compacts(admin);
            administers(admin);
            busyConsumersDelayNoOther(admin);
        }
        transactionsAreRefusedWithTheReason();
    }

    static void compacts(Admin admin) throws Exception {
        var soon = Map.of("cleanup.policy", "compact", "segment.ms", "100", "min.cleanable.dirty.ratio", "0");
        var created = admin.createTopics(List.of(new NewTopic("prices", 1, (short) 1).configs(soon)));
        assert created.config("prices").get().get("cleanup.policy").value().equals("compact");

        var codecs = List.of("none", "gzip", "snappy", "lz4", "zstd");
        for (String codec : codecs) {
            try (var producer = producer("compression.type", codec, "linger.ms", 500)) {
                for (String key : List.of("gone", codec, "gone")) {
                    producer.send(new ProducerRecord<>("prices", key, key.equals("gone") ? null : codec.repeat(99)));
                }
            }
        }

        List<ConsumerRecord<String, String>> records;
        long deadline = System.nanoTime() + 90_000_000_000L;
        while ((records = readAll(PRICES)).size() > 6) {
            assert System.nanoTime() < deadline;
        }
        assert records.stream().map(ConsumerRecord::offset).toList().equals(List.of(1L, 4L, 7L, 10L, 13L, 14L));
        assert records.get(2).value().equals("snappy".repeat(99)) && records.get(5).value() == null;
        assert Math.abs(records.get(5).timestamp() - System.currentTimeMillis()) < 600_000;
    }

    static void administers(Admin admin) throws Exception {
        Uuid id = admin.createTopics(List.of(new NewTopic("events", 1, (short) 1))).topicId("events").get();
        admin.createPartitions(Map.of("events", NewPartitions.increaseTo(2))).all().get();
        var described = admin.describeTopics(TopicCollection.ofTopicIds(List.of(id))).allTopicIds().get().get(id);
        assert described.name().equals("events") && described.partitions().size() == 2;

        var resource = new ConfigResource(ConfigResource.Type.TOPIC, "events");
        var change = new AlterConfigOp(new ConfigEntry("retention.bytes", "999999"), AlterConfigOp.OpType.SET);
        admin.incrementalAlterConfigs(Map.of(resource, List.of(change))).all().get();
        assert admin.describeConfigs(List.of(resource)).all().get().get(resource).get("retention.bytes").value().equals("999999");

        try (var producer = producer()) {
            for (long time : List.of(5L, 9L, 7L)) {
                producer.send(new ProducerRecord<>("events", 0, time, null, "v"));
            }
        }
        assert admin.listOffsets(Map.of(EVENTS, OffsetSpec.maxTimestamp())).all().get().get(EVENTS).offset() == 1;
        int broker = described.partitions().get(0).leader().id();
        var dirs = admin.describeLogDirs(List.of(broker)).allDescriptions().get().get(broker);
        assert dirs.get("/streams").replicaInfos().get(EVENTS).size() > 0;

        try (var consumer = consumer("group.id", "readers")) {
            consumer.subscribe(List.of("events"));
            while (consumer.poll(Duration.ofMillis(200)).isEmpty()) {}
            consumer.commitSync();
            var deletion = admin.deleteConsumerGroupOffsets("readers", Set.of(EVENTS)).all();
            assert failure(deletion) instanceof GroupSubscribedToTopicException;
        }
        admin.deleteConsumerGroupOffsets("readers", Set.of(EVENTS)).all().get();
        assert !admin.listConsumerGroupOffsets("readers").partitionsToOffsetAndMetadata().get().containsKey(EVENTS);

        admin.deleteRecords(Map.of(EVENTS, RecordsToDelete.beforeOffset(2))).all().get();
        assert readAll(EVENTS).size() == 1;
        admin.deleteTopics(TopicCollection.ofTopicIds(List.of(id))).all().get();
        assert failure(admin.deleteTopics(TopicCollection.ofTopicIds(List.of(id))).all()) instanceof UnknownTopicIdException;
    }

    static void busyConsumersDelayNoOther(Admin admin) throws Exception {
        admin.createTopics(List.of(new NewTopic("backlog", 8, (short) 1))).all().get();
        var partitions = new ArrayList<TopicPartition>();
        try (var producer = producer()) {
            for (int index = 0; index < 8; index++) {
                partitions.add(new TopicPartition("backlog", index));
                for (int n = 0; n < 40; n++) {
                    producer.send(new ProducerRecord<>("backlog", index, null, "%08d".formatted(n).repeat(12_500)));
                }
            }
        }

        var busy = new LinkedHashMap<KafkaConsumer<String, String>, Integer>();
        for (int n = 0; n < 12; n++) {
            var consumer = consumer("request.timeout.ms", 300_000);
            consumer.assign(partitions);
            int count = 0;
            while (count == 0) {
                count = consumer.poll(Duration.ofSeconds(1)).count();
            }
            busy.put(consumer, count);
        }
        assert readAll(PRICES).size() == 6;

        busy.forEach((consumer, count) -> {
            while (count < 320) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    assert record.value().equals("%08d".formatted(record.offset()).repeat(12_500));
                    count++;
                }
            }
            consumer.close();
        });
    }

    static void transactionsAreRefusedWithTheReason() {
        try (var producer = producer("transactional.id", "t")) {
            producer.initTransactions();
            assert false;
        } catch (KafkaException error) {
            assert error.getMessage().contains("does not support transactions") : error;
        }
    }

    static List<ConsumerRecord<String, String>> readAll(TopicPartition partition) {
        var records = new ArrayList<ConsumerRecord<String, String>>();
        long deadline = System.nanoTime() + 20_000_000_000L;
        try (var consumer = consumer()) {
            consumer.assign(List.of(partition));
            long end = consumer.endOffsets(List.of(partition)).get(partition);
            while (consumer.position(partition) < end) {
                assert System.nanoTime() < deadline;
                consumer.poll(Duration.ofMillis(200)).forEach(records::add);
            }
        }
        return records;
    }

    static Throwable failure(KafkaFuture<?> future) throws InterruptedException {
        try {
            future.get();
            return null;
        } catch (ExecutionException error) {
            return error.getCause();
        }
    }

    static KafkaProducer<String, String> producer(Object... pairs) {
        return new KafkaProducer<>(settings(pairs), new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> consumer(Object... pairs) {
        var settings = settings(pairs);
        settings.put("auto.offset.reset", "earliest");
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    static Map<String, Object> settings(Object... pairs) {
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", address));
        for (int at = 0; at < pairs.length; at += 2) {
            settings.put((String) pairs[at], pairs[at + 1]);
        }
        return settings;
    }
}
