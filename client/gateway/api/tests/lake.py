"""A gateway with S3 and the Iceberg catalog, and tables on it."""

import os
import subprocess
import uuid

import pyarrow as pa
import pyarrow.fs
import pyarrow.parquet as pq
import requests
from conftest import Running, new_key, unique, weft
from pyiceberg import manifest
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.table import update
from pyiceberg.table.snapshots import Operation, Snapshot, Summary
from pyiceberg.typedef import Record

FILE_PATH, POS = 2147483546, 2147483545


class Lake(Running):
    """`site` names the variables of another cluster."""

    def __init__(self, *args, site=None):
        self.env = dict(os.environ)
        if site:
            self.env.update({f"WEFT_{name}": os.environ[f"{site}_{name}"] for name in ("CONNECT", "CREDENTIAL")})

        command = ["weft", "gateway", "--s3", ":0", "--api", ":0", *args]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=self.env)
        self.s3, *others, api = [self.process.stdout.readline().split()[-1] for _ in range(2 + ("--kafka" in args))]
        self.kafka = others and others[0]
        self.uri = f"{api}/iceberg"
        self.key = new_key(env=self.env)

    def weft(self, *args):
        return weft(*args, env=self.env)

    def files(self, bucket):
        """The keys of a bucket, as one text."""
        login = {"access_key": self.key["access_key"], "secret_key": self.key["secret_key"]}
        s3 = pyarrow.fs.S3FileSystem(**login, endpoint_override=self.s3, region="us-east-1")
        return "\n".join(each.path for each in s3.get_file_info(pyarrow.fs.FileSelector(bucket, recursive=True)))

    def token(self, key=None):
        return "{access_key}:{secret_key}".format_map(key or self.key)

    def catalog(self, warehouse, key=None):
        return RestCatalog("weft", uri=self.uri, token=self.token(key), warehouse=warehouse)

    def warehouse(self):
        """A new volume with the namespace `sales`, and its catalog."""
        name = unique()
        self.weft("volume", "create", name)
        catalog = self.catalog(name)
        catalog.create_namespace("sales")
        return name, catalog

    def call(self, method, path, key=None, **options):
        headers = {"authorization": f"Bearer {self.token(key)}"}
        return requests.request(method, f"{self.uri}/v1/{path}", headers=headers, timeout=120, **options)


def rows(*numbers):
    return pa.table({"n": pa.array(numbers, pa.int64())})


def create(catalog, *numbers, name="sales.orders", **options):
    table = catalog.create_table(name, rows().schema, **options)
    if numbers:
        table.append(rows(*numbers))
    return table


def register_as(catalog, old, new):
    """Gives a table another name, and leaves its files where they are."""
    location = catalog.load_table(old).metadata_location
    catalog.drop_table(old)
    return catalog.register_table(new, location)


def numbers(table, **options):
    return sorted(table.scan(**options).to_arrow()["n"].to_pylist())


def failure(*args, **options):
    """The error of a command that must fail."""
    result = subprocess.run(["weft", *map(str, args)], capture_output=True, text=True, **options)
    assert result.returncode != 0, result.stdout
    return result.stdout + result.stderr


class DeleteManifestWriter(manifest.ManifestWriterV2):
    def content(self):
        return manifest.ManifestContent.DELETES

    @property
    def _meta(self):
        return super()._meta | {"content": "deletes"}


def delete_first_row(table):
    """By a position-delete file, as Trino and Spark write it. PyIceberg itself would rewrite the data file."""
    target = min((task.file for task in table.scan().plan_files()), key=lambda file: file.lower_bounds[1]).file_path
    parent = table.current_snapshot()
    snapshot_id, sequence = table.metadata.new_snapshot_id(), table.metadata.next_sequence_number()

    def output(name):
        return table.io.new_output(f"{table.location()}/{name.format(uuid.uuid4())}")

    def column(name, kind, field_id):
        return pa.field(name, kind, False, {"PARQUET:field_id": str(field_id)})

    deletes = output("data/{}.parquet")
    schema = pa.schema([column("file_path", pa.string(), FILE_PATH), column("pos", pa.int64(), POS)])
    with deletes.create() as file:
        pq.write_table(pa.table([[target], [0]], schema=schema), file)

    bounds = {FILE_PATH: target.encode()}
    described = manifest.DataFile.from_args(
        content=manifest.DataFileContent.POSITION_DELETES,
        file_path=deletes.location,
        file_format=manifest.FileFormat.PARQUET,
        partition=Record(),
        record_count=1,
        file_size_in_bytes=len(deletes),
        lower_bounds=bounds,
        upper_bounds=bounds,
    )
    with DeleteManifestWriter(table.spec(), table.schema(), output("metadata/{}.avro"), snapshot_id, "null") as writer:
        writer.add(manifest.ManifestEntry.from_args(status=1, snapshot_id=snapshot_id, data_file=described))

    listed = output("metadata/snap-{}.avro")
    with manifest.write_manifest_list(2, listed, snapshot_id, parent.snapshot_id, sequence, "null") as lister:
        lister.add_manifests([writer.to_manifest_file(), *parent.manifests(table.io)])

    totals = {key: value for key, value in parent.summary.additional_properties.items() if key.startswith("total")}
    snapshot = Snapshot(
        snapshot_id=snapshot_id,
        parent_snapshot_id=parent.snapshot_id,
        sequence_number=sequence,
        manifest_list=listed.location,
        summary=Summary(Operation.DELETE, **totals),
        schema_id=table.schema().schema_id,
    )
    updates = (
        update.AddSnapshotUpdate(snapshot=snapshot),
        update.SetSnapshotRefUpdate(ref_name="main", type="branch", snapshot_id=snapshot_id),
    )
    table._do_commit(updates, (update.AssertRefSnapshotId(ref="main", snapshot_id=parent.snapshot_id),))
