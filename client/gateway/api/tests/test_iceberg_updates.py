"""Random updates give the same metadata as PyIceberg computes, apart from the times of the two clocks."""

import io
import json
import os
import random

import fastavro
import pytest
from lake import Lake
from pyiceberg import transforms, types
from pyiceberg.partitioning import PartitionField, PartitionSpec
from pyiceberg.schema import Schema
from pyiceberg.table import update as u
from pyiceberg.table.metadata import TableMetadataUtil, new_table_metadata
from pyiceberg.table.snapshots import Operation, Snapshot, Summary
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER, SortField, SortOrder
from pyiceberg.table.statistics import PartitionStatisticsFile, StatisticsFile

FIRST_SEED = int(os.environ.get("WEFT_SEED", 1))
SEEDS = int(os.environ.get("WEFT_ROUNDS", 4))
COMMITS = 40


@pytest.fixture(scope="module")
def lake():
    with Lake() as lake:
        yield lake


def random_type(rng, ids, depth=0):
    match rng.randrange(7 if depth < 3 else 4):
        case 4:
            return types.ListType(next(ids), random_type(rng, ids, depth + 1), False)
        case 5:
            return types.MapType(next(ids), types.StringType(), next(ids), random_type(rng, ids, depth + 1), False)
        case 6:
            return types.StructType(*(random_field(rng, ids, depth + 1) for _ in range(2)))
        case nth:
            return [types.LongType(), types.StringType(), types.DecimalType(9, 2), types.TimestamptzType()][nth]


def random_field(rng, ids, depth=0):
    at = next(ids)
    return types.NestedField(at, f"c{at}", random_type(rng, ids, depth), doc=rng.choice([None, "a note"]))


def random_updates(rng, table):
    """Some are invalid in this state."""
    snapshot_id = rng.choice([each.snapshot_id for each in table.snapshots] or [7])
    fields = list(table.schema().fields)
    source = rng.choice(fields).field_id
    transform = rng.choice([transforms.IdentityTransform(), transforms.BucketTransform(4), transforms.DayTransform()])
    file = {"snapshot_id": snapshot_id, "statistics_path": f"{table.location}/s{rng.random()}", "file_size_in_bytes": 1}

    match rng.randrange(15):
        case 0:
            ids = iter(range(table.last_column_id + 1, 10**6))
            fields = [*fields[: rng.randint(1, len(fields))], random_field(rng, ids)]
            schema = Schema(*fields, schema_id=max(each.schema_id for each in table.schemas) + 1)
            return [u.AddSchemaUpdate(schema=schema), u.SetCurrentSchemaUpdate(schema_id=-1)]
        case 1:
            return [u.SetCurrentSchemaUpdate(schema_id=rng.randrange(4))]
        case 2:
            field = PartitionField(source, table.last_partition_id + 1, transform, f"p{table.last_partition_id}")
            spec = PartitionSpec(field, spec_id=max(each.spec_id for each in table.partition_specs) + 1)
            return [u.AddPartitionSpecUpdate(spec=spec), u.SetDefaultSpecUpdate(spec_id=-1)]
        case 3:
            order = SortOrder(
                SortField(source, transform), order_id=max(each.order_id for each in table.sort_orders) + 1
            )
            return [u.AddSortOrderUpdate(sort_order=order), u.SetDefaultSortOrderUpdate(sort_order_id=-1)]
        case 4 | 5 | 6:
            snapshot = Snapshot(
                snapshot_id=rng.getrandbits(63),
                parent_snapshot_id=table.current_snapshot_id,
                sequence_number=table.next_sequence_number(),
                manifest_list=f"{table.location}/empty.avro",
                summary=Summary(Operation.APPEND, n="1"),
            )
            branch = {
                "ref_name": rng.choice(["main", "main", "b"]),
                "type": "branch",
                "snapshot_id": snapshot.snapshot_id,
            }
            return [u.AddSnapshotUpdate(snapshot=snapshot), u.SetSnapshotRefUpdate(**branch)]
        case 7:
            name, kind = rng.choice([("main", "branch"), ("b", "branch"), ("t", "tag")])
            age = rng.choice([None, 5])
            return [u.SetSnapshotRefUpdate(ref_name=name, type=kind, snapshot_id=snapshot_id, max_ref_age_ms=age)]
        case 8:
            return [u.RemoveSnapshotRefUpdate(ref_name=rng.choice(["main", "b", "t"]))]
        case 9 if table.snapshots:
            return [u.RemoveSnapshotsUpdate(snapshot_ids=[snapshot_id])]
        case 10 if table.snapshots:
            statistics = StatisticsFile(**file, file_footer_size_in_bytes=1, blob_metadata=[])
            partitions = u.SetPartitionStatisticsUpdate(partition_statistics=PartitionStatisticsFile(**file))
            return [u.SetStatisticsUpdate(statistics=statistics), partitions]
        case 11 if table.properties:
            return [u.RemovePropertiesUpdate(removals=[rng.choice(sorted(table.properties))])]
        case 12:
            return [u.RemoveSchemasUpdate(schema_ids=[rng.choice(table.schemas).schema_id])]
        case 13:
            return [u.RemovePartitionSpecsUpdate(spec_ids=[rng.choice(table.partition_specs).spec_id])]
        case _:
            changes = {
                rng.choice(["a", "b", "write.metadata.previous-versions-max"]): str(rng.randint(1, 10**9) % 997 + 1)
            }
            return [
                u.SetPropertiesUpdate(updates=changes),
                u.UpgradeFormatVersionUpdate(format_version=rng.randint(1, 2)),
            ]


def comparable(table):
    found = json.loads(table.model_dump_json())
    for key in ("last-updated-ms", "schema", "partition-spec"):
        found.pop(key, None)
    for entry in found["snapshot-log"] + found["metadata-log"]:
        del entry["timestamp-ms"]
    return found


def as_specified(expected, base):
    """The specification drops the log before a removed snapshot, and its partition statistics. PyIceberg keeps both."""
    kept = {each.snapshot_id for each in expected.snapshots}
    gaps = [at for at, entry in enumerate(base.snapshot_log) if entry.snapshot_id not in kept]
    log = base.snapshot_log[gaps[-1] + 1 :] if gaps else expected.snapshot_log
    statistics = [each for each in expected.partition_statistics if each.snapshot_id in kept]
    return expected.model_copy(update={"snapshot_log": log, "partition_statistics": statistics})


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_random_updates(lake, seed):
    rng = random.Random(seed)
    name, catalog = lake.warehouse()
    ids = iter(rng.sample(range(1, 1000), 999))
    schema = Schema(types.NestedField(next(ids), "n", types.LongType()), *(random_field(rng, ids) for _ in range(3)))
    schema_json = json.loads(schema.model_dump_json())
    spec = PartitionSpec(PartitionField(schema.fields[0].field_id, 1005, transforms.BucketTransform(2), "p"))
    properties = {"format-version": str(1 + seed % 2)}

    request = {"name": "t", "schema": schema_json, "partition-spec": spec.model_dump(), "properties": properties}
    reply = lake.call("POST", f"{name}/namespaces/sales/tables", json=request).json()
    table = TableMetadataUtil.parse_obj(reply["metadata"])
    expected = new_table_metadata(schema, spec, UNSORTED_SORT_ORDER, table.location, properties, table.table_uuid)
    assert comparable(table) == comparable(expected)

    empty = io.BytesIO()
    fastavro.writer(empty, {"type": "record", "name": "manifest_file", "fields": []}, [])
    with catalog.load_table("sales.t").io.new_output(f"{table.location}/empty.avro").create() as file:
        file.write(empty.getvalue())

    for _ in range(COMMITS):
        updates = random_updates(rng, table)
        body = {"requirements": [], "updates": [json.loads(each.model_dump_json()) for each in updates]}
        answer = lake.call("POST", f"{name}/namespaces/sales/tables/t", json=body)
        try:
            expected = u.update_table_metadata(table, tuple(updates), True, reply["metadata-location"])
        except Exception as error:
            assert answer.status_code == 400, (updates, error)
            continue

        assert answer.ok, (updates, answer.text)
        base, reply = table, answer.json()
        table = TableMetadataUtil.parse_obj(reply["metadata"])
        assert comparable(table) == comparable(as_specified(expected, base)), updates
