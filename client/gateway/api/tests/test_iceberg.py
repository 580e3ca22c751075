"""The calls of the Iceberg catalog, bad input, and other users."""

import json
import os
import subprocess

import pytest
import requests
from conftest import Gateway, Server, new_key, unique, wait_until
from lake import Lake, create, delete_first_row, failure, numbers, register_as, rows
from pyarrow import fs
from pyiceberg import exceptions
from pyiceberg.types import StringType


@pytest.fixture(scope="module")
def lake():
    with Lake() as lake:
        yield lake


def user(lake, tmp_path, uid):
    name = unique()
    lake.weft("user", "add", name, "--uids", uid, "--gids", uid, "--out", tmp_path / name)
    return name, new_key("--user", name)


def test_namespaces_nest_and_take_any_name(lake):
    name, catalog = lake.warehouse()
    for odd in ("a/b", "..", ".snapshot", "Zürich +%", "~41"):
        catalog.create_namespace(("sales", odd), {"k": odd})
        assert ("sales", odd) in catalog.list_namespaces("sales")
        assert numbers(create(catalog, 1, name=("sales", odd, f"t {odd}"))) == [1]
        assert catalog.list_tables(("sales", odd)) == [("sales", odd, f"t {odd}")]

    assert catalog.list_namespaces() == [("sales",)]
    assert catalog.load_namespace_properties("sales") == {"location": f"s3://{name}/sales"}
    changes = catalog.update_namespace_properties(("sales", "a/b"), {"k", "none"}, {"new": "1"})
    assert (changes.removed, changes.missing, changes.updated) == (["k"], ["none"], ["new"])

    with pytest.raises(exceptions.NamespaceNotEmptyError):
        catalog.drop_namespace("sales")
    with pytest.raises(exceptions.BadRequestError, match="230 bytes"):
        catalog.create_namespace("n" * 231)
    with pytest.raises(exceptions.BadRequestError, match="no URL"):
        create(catalog, name=("sales", ".."))


def test_a_name_is_never_given_the_files_of_another_table(lake):
    name, catalog = lake.warehouse()
    first = create(catalog, 1)
    catalog.create_namespace("old")
    register_as(catalog, "sales.orders", "old.orders")
    second = create(catalog, 2)
    catalog.drop_table("sales.orders")
    create(catalog, 3)
    catalog.purge_table("sales.orders")

    assert numbers(catalog.load_table("old.orders")) == [1]
    with pytest.raises(exceptions.TableAlreadyExistsError, match="another table"):
        catalog.register_table("sales.twin", first.metadata_location)
    for location in (first.location(), f"{first.location()}/data/inner"):
        with pytest.raises(exceptions.TableAlreadyExistsError):
            create(catalog, location=location)
    for location in (f"s3://{name}/sales", f"s3://{name}/old/t", f"s3://{name}/sales/../x", "file:///tmp/t"):
        with pytest.raises(exceptions.BadRequestError):
            create(catalog, location=location)

    lake.weft("put", __file__, f"{second.location().removeprefix('s3:/')}/data/mine")
    assert numbers(catalog.register_table("sales.again", second.metadata_location)) == [2]
    catalog.purge_table("sales.again")
    assert lake.files(name).count(".parquet") == 1 and "mine" in lake.files(name)


def test_a_copied_directory_does_not_lead_to_its_origin(lake):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    lake.weft("cp", "-r", f"/{name}/sales", f"/{name}/copy")

    catalog.load_table("copy.orders").append(rows(2))
    assert numbers(catalog.load_table("copy.orders")) == [1, 2]
    catalog.purge_table("copy.orders")
    assert numbers(catalog.load_table("sales.orders")) == [1]

    lake.weft("rm", "-r", f"/{name}/sales/orders")
    assert catalog.list_tables("sales") == []
    create(catalog)


def test_a_staged_table_appears_with_its_commit(lake):
    name, catalog = lake.warehouse()
    loser = catalog.create_table_transaction("sales.orders", rows().schema)
    with catalog.create_table_transaction("sales.orders", rows().schema) as staged:
        staged.append(rows(1))
        assert not catalog.table_exists("sales.orders")

    with pytest.raises(exceptions.CommitFailedException):
        loser.commit_transaction()
    assert numbers(catalog.load_table("sales.orders")) == [1]
    catalog.purge_table("sales.orders")
    assert "orders" not in lake.files(name)


def test_bad_commits_change_nothing(lake):
    name, catalog = lake.warehouse()
    table, other = create(catalog, 1), create(catalog, 2, name="sales.other")
    path = f"{name}/namespaces/sales/tables/orders"
    before = lake.files(name)

    def snapshot(url):
        new = {"snapshot-id": 5, "sequence-number": 9, "timestamp-ms": 1, "manifest-list": url}
        return {"action": "add-snapshot", "snapshot": new}

    def schema(*fields):
        fields = [{"id": at, "name": name, "type": kind, "required": False} for at, name, kind in fields]
        return {"action": "add-schema", "schema": {"type": "struct", "schema-id": 1, "fields": fields}}

    for bad in (
        {"action": "nonsense"},
        {"action": "upgrade-format-version", "format-version": 1},
        {"action": "upgrade-format-version", "format-version": 4},
        {"action": "set-current-schema", "schema-id": 7},
        {"action": "remove-schemas", "schema-ids": [0]},
        {"action": "set-location", "location": other.location()},
        {"action": "set-properties", "updates": {"write.data.path": other.location()}},
        {"action": "set-snapshot-ref", "ref-name": "main", "type": "branch", "snapshot-id": 7},
        {"action": "assign-uuid", "uuid": str(other.metadata.table_uuid)},
        schema((1, "a", "long"), (1, "b", "long")),
        schema((1, "a", "decimal(99,1)")),
        snapshot(other.current_snapshot().manifest_list),
        snapshot(f"{table.location()}/metadata/missing.avro"),
        snapshot(table.metadata_location),
    ):
        updates = [{"action": "set-properties", "updates": {"a": "b"}}, bad]
        reply = lake.call("POST", path, json={"requirements": [], "updates": updates})
        assert (reply.status_code, reply.json()["error"]["type"]) == (400, "BadRequestException"), (bad, reply.text)

    for body in ("", "{", "[" * 10_000, '{"updates": []}', " " * (5 << 20)):
        assert lake.call("POST", path, data=body).status_code == 400
    with pytest.raises(exceptions.BadRequestError, match="outside the table"):
        table.add_files([task.file.file_path for task in other.scan().plan_files()])

    assert catalog.load_table("sales.orders").metadata_location == table.metadata_location
    assert lake.files(name).count(".json") == before.count(".json")


@pytest.mark.parametrize("first_name", ["sales.orders", "staging.orders"])
def test_a_repeated_commit_counts_once(lake, first_name):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, name=first_name)
    if first_name != "sales.orders":
        catalog.rename_table(first_name, "sales.orders")
    transaction = catalog.load_table("sales.orders").transaction()
    transaction.append(rows(1))
    parts = {"requirements": transaction._requirements, "updates": transaction._updates}
    body = {key: [json.loads(each.model_dump_json()) for each in all] for key, all in parts.items()}

    first, second = (lake.call("POST", f"{name}/namespaces/sales/tables/orders", json=body) for _ in range(2))
    assert first.ok and first.json() == second.json()


def test_tables_are_in_the_catalog_with_their_history(lake):
    name, catalog = lake.warehouse()
    table = create(catalog, 1, 2, properties={"comment": "All orders"})
    table.update_schema().add_column("city", StringType()).commit()
    create(catalog, name="sales.private", properties={"weft.listed": "false"})

    shown = json.loads(lake.weft("catalog", "show", f"/{name}/sales/orders", "--json"))
    assert (shown["kind"], shown["description"], shown["tags"]) == ("table", "All orders", ["iceberg"])
    assert [column["name"] for column in shown["columns"]] == ["n", "city"] and shown["size"] > 0
    assert [(each["operation"], each["added_rows"]) for each in shown["iceberg"]["snapshots"]] == [("append", 2)]

    catalog.drop_table("sales.orders")
    assert name not in lake.weft("catalog", "search", "--kind", "table")


def test_policies_hold_for_tables_and_their_copies(lake, tmp_path):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    (colleague, writes), (reader, reads), (_, denied) = (user(lake, tmp_path, uid) for uid in (2001, 2002, 2003))
    lake.weft("share", f"/{name}/sales", "--with", f"u:{colleague}", "--write")
    writers = f"u:admin | u:{colleague}"
    lake.weft("policy", "create", name, "--read", f"{writers} | u:{reader}", "--write", writers)
    lake.weft("policy", "attach", name, f"/{name}/sales")

    lake.catalog(name, writes).load_table("sales.orders").append(rows(2))
    create(lake.catalog(name, writes), 3, name="sales.theirs")
    catalog.load_table("sales.theirs").append(rows(4))
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")

    for warehouse in (name, f"{name}@then", f"{name}-clone"):
        theirs = lake.catalog(warehouse, reads)
        table = theirs.load_table("sales.orders")
        assert numbers(table) == [1, 2]
        with pytest.raises(exceptions.ForbiddenError):
            theirs.purge_table("sales.orders")
        with pytest.raises(exceptions.ForbiddenError):
            theirs.rename_table("sales.orders", "sales.new")
        with pytest.raises(exceptions.ForbiddenError):
            lake.catalog(warehouse, denied).load_table("sales.orders")

        # The gateway has the relocated files in its cache.
        keys = {"s3.access-key-id": denied["access_key"], "s3.secret-access-key": denied["secret_key"]}
        with pytest.raises(OSError):
            type(table.io)(table.io.properties | keys).new_input(table.current_snapshot().manifest_list).open().read()

    catalog.create_namespace("open")
    create(catalog, name="open.t")
    catalog.rename_table("open.t", "sales.t")
    assert may_read(lake, reads, name, "sales/t") and not may_read(lake, denied, name, "sales/t")
    with pytest.raises(exceptions.ForbiddenError, match=f"under policy {name}"):
        catalog.rename_table("sales.t", "open.t")
    assert not catalog.list_tables("open") and catalog.table_exists("sales.t")

    lake.weft("key", "revoke", reads["access_key"])
    wait_until(lambda: lake.call("GET", f"{name}/namespaces", reads).status_code == 401)


@pytest.mark.parametrize(
    "directory, governed", [("pii", "pii"), ("pii-2", "pii-2"), ("secret/pii", "secret"), ("pii", "pii/data")]
)
def test_a_name_keeps_its_policy_when_its_table_is_replaced(lake, directory, governed):
    name, catalog = lake.warehouse()
    location = f"s3://{name}/sales/{directory}"
    create(catalog, 1, name="sales.pii", location=location)
    lake.weft("policy", "create", name, "--read", "u:admin", "--write", "u:admin")
    lake.weft("policy", "attach", name, f"/{name}/sales/{governed}")
    catalog.purge_table("sales.pii")

    create(catalog, 2, name="sales.open")
    with pytest.raises(exceptions.ForbiddenError, match=f"policy {name}"):
        catalog.rename_table("sales.open", "sales.pii")
    with pytest.raises(exceptions.ForbiddenError, match=f"policy {name}"):
        create(catalog, name="sales.pii", location=f"s3://{name}/sales/other")
    assert numbers(create(catalog, 3, name="sales.pii", location=location)) == [3]


def test_a_denied_user_is_not_shown_the_former_name_of_a_table(lake, tmp_path):
    _, key = user(lake, tmp_path, 2091)
    name, catalog = lake.warehouse()
    create(catalog, name="sales.old")
    lake.weft("policy", "create", name, "--read", "u:admin", "--write", "u:admin")
    lake.weft("policy", "attach", name, f"/{name}/sales/old")

    catalog.rename_table("sales.old", "sales.new")
    assert lake.catalog(name, key).list_tables("sales") == [("sales", "new")]


def test_access_is_not_set_on_another_directory_than_the_table_of_that_name(lake, tmp_path):
    colleague, _ = user(lake, tmp_path, 2005)
    name, catalog = lake.warehouse()
    create(catalog, 1)
    catalog.drop_table("sales.orders")
    directory = create(catalog, 2).location().removeprefix("s3:/")
    lake.weft("policy", "create", name, "--read", "u:admin", "--write", "u:admin")

    changes = [("share", "--with", f"u:{colleague}"), ("policy", "attach", name)]
    for command in [*changes, ("share",), ("access", "explain"), ("access", "who-can")]:
        assert directory in failure(*command, f"/{name}/sales/orders")
        lake.weft(*command, f"/{name}/sales/orders/.")
        lake.weft(*command, f"{directory}/.")

    lake.weft("policy", "create", f"{name}-closed", "--read", f"u:{colleague}", "--write", f"u:{colleague}")
    lake.weft("policy", "attach", f"{name}-closed", f"{directory}/.")
    assert "another directory" in failure(*changes[0], f"/{name}/sales/orders"), "the table cannot be read"


def warnings(*args):
    return subprocess.run(["weft", *args], check=True, capture_output=True, text=True).stderr


def closed_to_colleagues(lake, name):
    """A strict policy, and a check whether it holds for a path."""
    lake.weft("policy", "create", name, "--read", "u:admin", "--write", "u:admin", "--strict")

    def holds(path):
        rules = json.loads(lake.weft("access", "explain", f"{path}/.", "--json"))["rules"]
        return any(rule["policy"] == name for rule in rules)

    return holds


def test_a_namespace_governs_the_tables_whose_files_are_elsewhere(lake, tmp_path):
    name, catalog = lake.warehouse()
    is_governed = closed_to_colleagues(lake, name)
    for namespace in ("staging", "sales.eu", "open"):
        catalog.create_namespace(namespace)
    create(catalog, 1, name="staging.pay")
    register_as(catalog, "staging.pay", "sales.eu.pay")
    create(catalog, 1, name="sales.lent")
    register_as(catalog, "sales.lent", "open.lent")

    for table in ("cloned", "purged"):
        create(catalog, 2, name=f"staging.{table}")
    register_as(catalog, "staging.purged", "sales.purged")
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")
    lake.catalog(f"{name}-clone").rename_table("staging.cloned", "sales.cloned")
    catalog.purge_table("sales.purged")

    assert "/staging/purged" in warnings("policy", "attach", name, f"/{name}/sales")
    assert f"/{name}/staging/purged" in lake.weft("policy", "show", name), "a snapshot is governed by its paths"
    assert is_governed(f"/{name}/staging/pay") and is_governed(f"/{name}-clone/sales/cloned")
    assert not is_governed(f"/{name}/staging/cloned")
    assert "renamed into" in warnings("audit", "--path", f"/{name}/sales")

    (tmp_path / "f").write_text("f")
    lake.weft("model", "publish", tmp_path / "f", f"/{name}/model", "--input", f"/{name}/open")
    assert is_governed(f"/{name}/model/1")


def test_a_governor_covers_tables_that_it_may_not_read_also_in_a_deleted_clone(lake, tmp_path):
    colleague, key = user(lake, tmp_path, 2010)
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    for table in ("live", "cloned", "earlier"):
        create(catalog, 1, name=f"staging.{table}")
    register_as(catalog, "staging.earlier", "sales.earlier")
    lake.weft("snapshot", "create", f"{name}@earlier")
    catalog.purge_table("sales.earlier")
    register_as(catalog, "staging.live", "sales.live")

    register_as(catalog, "staging.cloned", "sales.cloned")
    lake.weft("snapshot", "create", f"{name}@gone")
    lake.weft("volume", "clone", f"{name}@gone", f"{name}-clone")
    lake.weft("volume", "flatten", f"{name}-clone")
    lake.weft("snapshot", "delete", f"{name}@gone")
    register_as(catalog, "sales.cloned", "staging.cloned")

    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("snapshot", "rollback", f"{name}@then", "--keep", f"{name}-kept")
    lake.weft("volume", "delete", f"{name}-clone", "--yes")

    lake.weft("policy", "create", f"{name}-own", "--read", f"u:{colleague}", "--write", f"u:{colleague}")
    for namespace in ("staging", "sales"):
        lake.weft("policy", "attach", f"{name}-own", f"/{name}/{namespace}")
    closed_to_colleagues(lake, name)
    lake.weft("policy", "attach", name, f"/{name}/sales")
    lake.weft("volume", "undelete", f"{name}-clone")

    assert numbers(lake.catalog(name, key).load_table("staging.cloned")) == [1]
    for warehouse, table in ((name, "live"), (f"{name}-clone", "cloned"), (f"{name}@earlier", "earlier")):
        assert not may_read(lake, key, warehouse, f"staging/{table}")


def may_read(lake, key, warehouse, directory):
    keys = {"access_key": key["access_key"], "secret_key": key["secret_key"], "region": "us-east-1"}
    path = f"{warehouse.replace('@', '/.snapshot/')}/{directory}/.weft-table.json"
    try:
        return bool(fs.S3FileSystem(endpoint_override=lake.s3, **keys).open_input_file(path).read())
    except FileNotFoundError:
        raise
    except OSError:
        return False


def test_a_renamed_table_has_no_data_outside_its_namespace(lake, tmp_path):
    _, key = user(lake, tmp_path, 2020)
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.full")
    catalog.rename_table("staging.full", "sales.full")
    for table in ("filled", "closed"):
        before = create(catalog, name=f"staging.{table}").metadata_location
        assert catalog.rename_table(f"staging.{table}", f"sales.{table}").metadata_location == before

    filled = catalog.load_table("sales.filled")
    for number in (1, 2):
        filled.append(rows(number))
    assert numbers(filled) == numbers(lake.catalog(name, key).load_table("sales.filled")) == [1, 2]

    sales = f"{os.environ['MOUNT']}/{name}/sales"
    wait_until(lambda: os.path.exists(sales))
    os.chmod(sales, 0o700)
    catalog.load_table("sales.closed").transaction().append(rows(3))
    left = {file.split("/", 2)[2] for file in lake.files(f"{name}/staging").splitlines() if ".iceberg" not in file}
    assert len(left) == 3 and all(file.startswith(".weft-moved-") for file in left)
    wait_until(lambda: not any(may_read(lake, key, name, f"sales/{table}") for table in ("full", "filled", "closed")))


@pytest.mark.parametrize("first", [(), (1,)])
def test_a_job_from_before_a_move_writes_nothing_outside_the_namespace(lake, first):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    stale = create(catalog, *first, name="staging.pay")
    catalog.rename_table("staging.pay", "sales.pay").append(rows(2))
    assert numbers(create(catalog, 3, name="staging.pay")) == [3]

    with pytest.raises(OSError, match="has moved away"):
        stale.append(rows(4))
    assert "staging/pay/" not in lake.files(name) and numbers(catalog.load_table("sales.pay")) == [*first, 2]


def test_a_table_that_keeps_its_namespace_keeps_its_own_shares(lake, tmp_path):
    _, key = user(lake, tmp_path, 2023)
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, name="staging.pay")
    table = catalog.rename_table("staging.pay", "sales.pay")
    lake.weft("share", f"/{name}/staging/pay/.", "--with", "others", "--remove")

    table.append(rows(1))
    assert table.location().endswith("sales/pay") and not may_read(lake, key, name, "sales/pay")


def snapshot_of_an_outlying_table(lake):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    register_as(catalog, "staging.pay", "sales.pay")
    lake.weft("snapshot", "create", f"{name}@then")
    return name, catalog


def test_a_restore_leads_no_name_out_of_a_closed_namespace(lake):
    name, catalog = snapshot_of_an_outlying_table(lake)
    catalog.rename_table("sales.pay", "sales.other")
    catalog.rename_table("sales.other", "sales.pay").append(rows(2))
    lake.weft("share", f"/{name}/sales", "--with", "others", "--remove")

    assert "outside its namespace" in failure("restore", f"/{name}/sales", "--overwrite")
    assert numbers(catalog.load_table("sales.pay")) == [1, 2]

    for path in ("", "/staging", "/staging/pay", "/staging/pay/data"):
        assert "outside its namespace" in failure("restore", f"/{name}{path}")
    assert "outside its namespace" in failure("restore", f"/{name}/staging", "--to", f"/{name}/copy")

    catalog.purge_table("sales.pay")
    assert "with --to" in failure("restore", f"/{name}")
    assert "/pay/" not in lake.files(name)

    lake.weft("restore", f"/{name}/staging/pay", "--to", f"/{name}/sales/pay")
    newest = max(file for file in lake.files(f"{name}/sales/pay").split() if file.endswith(".metadata.json"))
    assert numbers(catalog.register_table("sales.pay", f"s3://{newest}")) == [1]


def test_a_restore_names_each_table_that_it_leaves_out(lake):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    for table in ("one", "two"):
        create(catalog, 1, name=f"staging.{table}")
        register_as(catalog, f"staging.{table}", f"sales.{table}")
    lake.weft("snapshot", "create", f"{name}@then")
    for table in ("one", "two"):
        catalog.purge_table(f"sales.{table}")
    lake.weft("share", f"/{name}/sales", "--with", "others", "--remove")

    said = failure("restore", f"/{name}/staging", "--to", f"/{name}/sales/../copy")
    assert f"/{name}/staging/one" in said and f"/{name}/staging/two" in said
    lake.weft("restore", f"/{name}/staging", "--to", f"/{name}/sales/back")
    assert "sales/back/two/data/" in lake.files(name)


def test_a_restore_brings_back_an_outlying_table_of_an_open_namespace(lake):
    name, catalog = snapshot_of_an_outlying_table(lake)
    catalog.drop_table("sales.pay")
    lake.weft("rm", "-r", f"/{name}/staging/pay")

    lake.weft("restore", f"/{name}")
    assert numbers(catalog.load_table("sales.pay")) == [1]


def test_a_restore_gives_a_moved_table_its_name_back(lake):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, name="staging.pay")
    catalog.rename_table("staging.pay", "sales.pay").append(rows(1))
    lake.weft("snapshot", "create", f"{name}@then")
    catalog.rename_table("sales.pay", "sales.old")
    create(catalog, 2, name="sales.pay")

    lake.weft("restore", f"/{name}/sales", "--overwrite")
    assert numbers(catalog.load_table("sales.pay")) == [1]


def test_a_copy_of_the_mark_of_a_move_blocks_nothing(lake):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    catalog.rename_table("staging.pay", "sales.pay")
    (mark,) = (file for file in lake.files(f"{name}/staging").splitlines() if ".weft-moved" in file)

    io = catalog.load_table("sales.pay").io
    for key in (mark.replace("staging", "copy"), f"{name}/copy/pay/file"):
        io.new_output(f"s3://{key}").create(overwrite=True).close()
    assert "copy/pay/file" in lake.files(name)


def test_a_policy_covers_its_tables_under_their_earlier_names(lake, tmp_path):
    _, key = user(lake, tmp_path, 2024)
    name, catalog = lake.warehouse()
    is_governed = closed_to_colleagues(lake, name)
    catalog.create_namespace("staging")
    for table in ("renamed", "restored", "late"):
        create(catalog, 1, name=f"staging.{table}")
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-early")
    catalog.purge_table("staging.restored")
    lake.weft("restore", f"/{name}/staging")

    for table in ("renamed", "restored"):
        catalog.rename_table(f"staging.{table}", f"sales.{table}")
    lake.weft("policy", "attach", name, f"/{name}/sales")

    def readable(state):
        return [table for table in ("renamed", "restored", "late") if may_read(lake, key, state, f"staging/{table}")]

    wait_until(lambda: readable(f"{name}/.snapshot/then") == readable(f"{name}-early") == ["late"])
    assert not is_governed(create(catalog, name="staging.renamed").location().removeprefix("s3:/"))

    catalog.rename_table("staging.late", "sales.late")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-late")
    assert is_governed(f"/{name}-late/staging/late")

    assert "without a junction" in failure(
        "volume", "clone", f"{name}@then", f"{name}-hidden", "--at", f"/{name}/sales"
    )
    assert f"{name}-hidden" in lake.weft("policy", "show", name)

    # The table has an attachment of its own now, and the next one of its name gets the policy from the namespace.
    catalog.rename_table("sales.renamed", "sales.old")
    catalog.rename_table("staging.renamed", "sales.renamed")


def test_a_table_that_was_not_registered_yet_keeps_its_policy_in_a_clone_and_a_rollback(lake):
    name, catalog = lake.warehouse()
    is_governed = closed_to_colleagues(lake, name)
    catalog.create_namespace("staging")
    metadata = create(catalog, 1, name="staging.pay").metadata_location
    catalog.drop_table("staging.pay")
    lake.weft("snapshot", "create", f"{name}@then")

    lake.weft("policy", "attach", name, f"/{name}/sales")
    catalog.register_table("staging.pay", metadata)
    catalog.rename_table("staging.pay", "sales.pay")

    lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")
    catalog.drop_table("sales.pay")
    lake.weft("snapshot", "rollback", f"{name}@then")
    assert is_governed(f"/{name}-clone/staging/pay") and is_governed(f"/{name}/staging/pay")


def test_a_clone_is_governed_despite_a_result_with_an_unknown_input(lake, tmp_path):
    name, catalog = lake.warehouse()
    is_governed = closed_to_colleagues(lake, name)
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("policy", "attach", name, f"/{name}/sales")
    catalog.rename_table("staging.pay", "sales.pay")

    (tmp_path / "weights").write_text("1")
    lake.weft("volume", "create", f"{name}-models")
    lake.weft("model", "publish", tmp_path / "weights", f"/{name}-models/m", "--input", "file:///data/rows.csv")
    try:
        lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")
    finally:
        lake.weft("volume", "delete", f"{name}-models", "--yes", "--now", "--discard-releases")
    assert is_governed(f"/{name}-clone/staging/pay")


def test_a_governor_who_may_not_list_the_volume_covers_each_nights_table(lake, tmp_path):
    _, key = user(lake, tmp_path, 2025)
    name, catalog = lake.warehouse()
    closed_to_colleagues(lake, name)
    catalog.create_namespace("staging")
    for night in ("mon", "tue"):
        create(catalog, 1, name="staging.pay", location=f"s3://{name}/staging/pay")
        lake.weft("snapshot", "create", f"{name}@{night}")
        catalog.rename_table("staging.pay", f"sales.{night}")

    root = f"{os.environ['MOUNT']}/{name}"
    wait_until(lambda: os.path.exists(root))
    os.chmod(root, 0o711)
    os.chmod(f"{root}/sales", 0o700)
    lake.weft("user", "add", name, "--role", "governance", "--out", tmp_path / "credential")
    lake.weft("--credential", tmp_path / "credential", "policy", "attach", name, f"/{name}/sales")
    shown = lake.weft("policy", "show", name)
    assert "/sales/mon" in shown and "/sales/tue" in shown and "/staging" not in shown
    wait_until(lambda: not any(may_read(lake, key, f"{name}@{night}", "staging/pay") for night in ("mon", "tue")))


def test_a_promotion_takes_no_table_out_of_its_policy(lake, tmp_path):
    name, catalog = lake.warehouse()
    is_governed = closed_to_colleagues(lake, name)
    catalog.create_namespace("staging")
    governed = ("renamed", "dropped", "restored")
    for table in (*governed, "open"):
        create(catalog, 1, name=f"staging.{table}")
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")

    catalog.purge_table("staging.restored")
    lake.weft("restore", f"/{name}/staging")
    lake.weft("policy", "attach", name, f"/{name}/sales")
    for table in governed:
        catalog.rename_table(f"staging.{table}", f"sales.{table}")
    catalog.drop_table("sales.dropped")
    lake.weft("share", f"/{name}/sales", "--with", "others", "--remove")

    # This administrator may not enter the namespace.
    lake.weft("user", "add", name, "--role", "admin", "--out", tmp_path / "credential")
    lake.weft("--credential", tmp_path / "credential", "volume", "promote", f"{name}-clone")
    assert all(is_governed(f"/{name}/staging/{table}") for table in governed)
    assert not is_governed(f"/{name}/staging/open")


def test_a_table_leaves_the_namespace_below_its_own(lake, tmp_path):
    _, key = user(lake, tmp_path, 2021)
    name, catalog = lake.warehouse()
    catalog.create_namespace("sales.eu")
    create(catalog, name="sales.eu.renamed")
    catalog.rename_table("sales.eu.renamed", "sales.renamed").append(rows(1))
    create(catalog, 2, name="sales.placed", location=f"s3://{name}/sales/eu/placed")

    share = ("share", f"/{name}/sales/eu", "--with", "others", "--remove")
    assert "rename it, and back" in failure(*share)
    catalog.rename_table("sales.placed", "sales.other")
    catalog.rename_table("sales.other", "sales.placed")
    lake.weft(*share)
    assert [numbers(lake.catalog(name, key).load_table(f"sales.{table}")) for table in ("renamed", "placed")] == [
        [1],
        [2],
    ]


def test_a_share_concludes_the_move_that_follows_a_first_commit(lake, tmp_path):
    colleague, key = user(lake, tmp_path, 2022)
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    register_as(catalog, "staging.pay", "sales.pay")

    path = f"/{name}/staging/pay/.weft-table.json"
    (tmp_path / "pointer").write_text(json.dumps(json.loads(lake.weft("cat", path)) | {"owns_directory": True}))
    lake.weft("put", tmp_path / "pointer", path)
    assert "have moved" in warnings("share", f"/{name}/sales", "--with", f"u:{colleague}")
    assert may_read(lake, key, name, "sales/pay")


@pytest.mark.parametrize("first", ["sales", "staging"])
def test_a_share_reaches_a_table_whose_files_are_elsewhere_or_is_refused(lake, tmp_path, first):
    colleague, key = user(lake, tmp_path, 2011 + (first == "sales"))
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    register_as(catalog, "staging.pay", "sales.pay")
    create(catalog, name="staging.empty")
    lake.weft("snapshot", "create", f"{name}@open")

    share = ("share", f"/{name}/{first}", "--with", f"u:{colleague}")
    assert "rename it, and back" in failure(*share)
    catalog.rename_table("sales.pay", "sales.other")
    catalog.rename_table("sales.other", "sales.pay")
    catalog.rename_table("staging.empty", "sales.empty")
    assert "sales/empty" in warnings(*share)
    assert numbers(lake.catalog(name, key).load_table("sales.pay")) == [1] and "staging/pay/" not in lake.files(name)

    lake.weft("share", f"/{name}/sales", "--with", f"u:{colleague}", "--with", "others", "--remove")
    lake.weft("snapshot", "rollback", f"{name}@open")
    assert numbers(catalog.load_table("sales.pay")) == [1]
    assert not may_read(lake, key, name, "sales/pay") and "staging/pay/" not in lake.files(name)


def test_a_table_that_moves_gets_the_permissions_of_its_new_namespace(lake, tmp_path):
    (author, authors), (reader, readers), (owner, owners) = (user(lake, tmp_path, uid) for uid in (2013, 2014, 2016))
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    lake.weft("share", f"/{name}/sales", "--with", "others", "--remove")
    lake.weft("share", f"/{name}/sales", "--with", f"u:{reader}", "--with", f"u:{author}")
    lake.weft("share", f"/{name}/sales", "--with", f"u:{owner}", "--write")
    lake.weft("share", f"/{name}/staging", "--with", f"u:{author}", "--with", f"u:{owner}", "--write")
    create(lake.catalog(name, owners), 1, 2, name="staging.pay")
    table = lake.catalog(name, authors).load_table("staging.pay")
    delete_first_row(table)

    with pytest.raises(exceptions.ForbiddenError, match="another user's"):
        lake.catalog(name, owners).rename_table("staging.pay", "sales.wages")
    table.refresh().append(rows(3))
    lake.weft("cp", "-r", f"/{name}/staging/pay", f"/{name}/old")
    with pytest.raises(exceptions.BadRequestError, match="weft mv"):
        catalog.register_table("sales.old", table.metadata_location.replace("/staging/pay/", "/old/"))

    catalog.rename_table("staging.pay", "sales.wages")
    assert (catalog.list_tables("staging"), catalog.list_tables("sales")) == ([], [("sales", "wages")])
    assert numbers(lake.catalog(name, readers).load_table("sales.wages")) == [2, 3]
    for file in lake.files(f"{name}/sales/wages/data").splitlines():
        sharing = json.loads(lake.weft("share", f"/{file}", "--json"))
        assert sharing["owner"] != author and {"with": f"u:{author}", "write": False} in sharing["shares"]

    create(lake.catalog(name, owners), 4, name="staging.own")
    lake.catalog(name, owners).rename_table("staging.own", "sales.own")
    assert numbers(lake.catalog(name, readers).load_table("sales.own")) == [4]
    with pytest.raises(OSError):
        lake.catalog(name, authors).load_table("sales.own").append(rows(5))


@pytest.mark.parametrize("is_reduced", [False, True])
def test_a_rollback_of_a_move_brings_back_the_shares_that_have_not_ended(lake, tmp_path, is_reduced):
    colleague, key = user(lake, tmp_path, 2018 + is_reduced)
    name, catalog = lake.warehouse()
    catalog.create_namespace("archive")
    for namespace in ("sales", "archive")[: 1 + is_reduced]:
        lake.weft("share", f"/{name}/{namespace}", "--with", f"u:{colleague}", "--write")
    create(catalog, 1)
    lake.weft("snapshot", "create", f"{name}@then")

    if not is_reduced:
        lake.weft("share", f"/{name}/archive", "--with", f"u:{colleague}", "--remove")
    catalog.rename_table("sales.orders", "archive.orders")
    if is_reduced:
        lake.weft("share", f"/{name}/sales", "--with", f"u:{colleague}")
    lake.weft("snapshot", "rollback", f"{name}@then")
    for file in lake.files(f"{name}/sales/orders").splitlines():
        shares = json.loads(lake.weft("share", f"/{file}", "--json"))["shares"]
        assert shares == [{"with": f"u:{colleague}", "write": not is_reduced}], file
    assert numbers(lake.catalog(name, key).load_table("sales.orders")) == [1]


def test_a_delete_from_before_a_move_is_not_retried(lake):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.t").append(rows(2))
    deletion = register_as(catalog, "staging.t", "sales.t").transaction()
    deletion.delete("n = 1")

    catalog.rename_table("sales.t", "sales.other")
    catalog.rename_table("sales.other", "sales.t")
    catalog.load_table("sales.t").append(rows(3))
    with pytest.raises(exceptions.BadRequestError):
        deletion.commit_transaction()


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("old_name", ["staging.pay", "sales.wages"])
def test_an_interrupted_move_leaves_a_table_one_name(lake, tmp_path, old_name, has_moved):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    entry = {"directory": "wages"}
    if old_name == "sales.wages":
        register_as(catalog, "staging.pay", old_name)
        entry["former"] = "../staging/pay"

    pointer = json.loads(lake.weft("cat", f"/{name}/staging/pay/.weft-table.json"))
    pointer["moving"] = {"to": "/sales/wages", "name": {"namespace": "..", "table": "wages"}}
    for path, document in (("sales/.iceberg/wages.table", entry), ("staging/pay/.weft-table.json", pointer)):
        (tmp_path / "f").write_text(json.dumps(document))
        lake.weft("put", tmp_path / "f", f"/{name}/{path}")
    if has_moved:
        lake.weft("mv", f"/{name}/staging/pay", f"/{name}/sales/wages")

    expected = "sales.wages" if has_moved else old_name
    assert [".".join(each) for each in catalog.list_tables("staging") + catalog.list_tables("sales")] == [expected]
    catalog.load_table(expected).append(rows(2))
    assert numbers(catalog.load_table(expected)) == [1, 2]


def test_a_share_of_one_table_reaches_it_through_the_catalog(lake, tmp_path):
    colleague, key = user(lake, tmp_path, 2015)
    name = unique()
    lake.weft("volume", "create", name)
    lake.weft("share", f"/{name}", "--with", "others", "--remove")
    lake.weft("share", f"/{name}", "--with", f"g:{name}", "--write")
    lake.weft("mkdir", f"/{name}/.weft-uploads")  # As a gateway has it before it opens that to all.
    catalog = lake.catalog(name)
    catalog.create_namespace("sales")
    create(catalog, 1, location=f"s3://{name}/sales/orders-0f3a")
    create(catalog, 2, name="sales.other")

    lake.weft("share", f"/{name}/sales/orders-0f3a", "--with", f"u:{colleague}", "--write")
    theirs = lake.catalog(name, key)
    theirs.load_table("sales.orders").append(rows(3))
    lake.weft("snapshot", "create", f"{name}@then")
    assert numbers(lake.catalog(f"{name}@then", key).load_table("sales.orders")) == [1, 3]
    with pytest.raises(exceptions.ForbiddenError):
        theirs.load_table("sales.other")


@pytest.mark.parametrize("swap_comes_first", [False, True])
def test_a_name_keeps_its_policy_through_a_promotion(lake, swap_comes_first):
    name, catalog = lake.warehouse()
    is_governed = closed_to_colleagues(lake, name)
    create(catalog, 1)
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")

    swapped = catalog if swap_comes_first else lake.catalog(f"{name}-clone")
    create(swapped, 2, name="sales.rebuilt")
    swapped.rename_table("sales.orders", "sales.old")
    swapped.rename_table("sales.rebuilt", "sales.orders")

    def directory():
        return catalog.load_table("sales.orders").location().removeprefix("s3:/")

    before = directory()
    lake.weft("policy", "attach", name, f"{before}/.")
    lake.weft("volume", "promote", f"{name}-clone")
    assert directory() != before and is_governed(directory())


def test_a_policy_on_a_table_covers_its_earlier_directory_in_a_snapshot(lake, tmp_path):
    _, key = user(lake, tmp_path, 2009)
    name, catalog = lake.warehouse()
    closed_to_colleagues(lake, name)
    create(catalog, 1, location=f"s3://{name}/sales/orders-0f3a")
    lake.weft("snapshot", "create", f"{name}@then")
    catalog.purge_table("sales.orders")
    create(catalog, 2)

    earlier = lake.catalog(f"{name}@then", key)
    assert numbers(earlier.load_table("sales.orders")) == [1]
    lake.weft("policy", "attach", name, f"/{name}/sales/orders")
    with pytest.raises(exceptions.ForbiddenError):
        earlier.load_table("sales.orders")


def test_a_promotion_covers_the_tables_of_a_namespace_that_its_caller_may_not_read(lake, tmp_path):
    colleague, _ = user(lake, tmp_path, 2008)
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1, name="staging.pay")
    lake.weft("policy", "create", name, "--read", f"u:{colleague}", "--write", f"u:{colleague}")
    register_as(catalog, "staging.pay", "sales.pay")
    lake.weft("snapshot", "create", f"{name}@renamed")
    register_as(catalog, "sales.pay", "staging.pay")

    lake.weft("policy", "attach", name, f"/{name}/sales")
    lake.weft("volume", "clone", f"{name}@renamed", f"{name}-clone")
    lake.weft("volume", "promote", f"{name}-clone")
    assert f"/{name}/staging/pay" in lake.weft("policy", "show", name)


def test_a_run_inherits_from_the_table_that_its_input_names(lake, tmp_path):
    _, key = user(lake, tmp_path, 2007)
    name, catalog = lake.warehouse()
    closed_to_colleagues(lake, name)
    create(catalog, 1)
    catalog.rename_table("sales.orders", "sales.old")
    lake.weft("policy", "attach", name, create(catalog, 2).location().removeprefix("s3:/"))

    def mlflow(key):
        return Server(lake.uri.replace("/iceberg", "/mlflow"), (key["access_key"], key["secret_key"]))

    own = mlflow(lake.key)
    experiment = own.request("POST", "experiments/create", json={"name": name}).json()
    run = {"run_id": own.request("POST", "runs/create", json=experiment).json()["run"]["info"]["run_id"]}
    assert mlflow(key).request("GET", "runs/get", params=run).ok

    source = json.dumps({"uri": f"weft:/{name}/sales/orders"})
    dataset = {"name": "d", "digest": "1", "source_type": "local", "source": source}
    own.request("POST", "runs/log-inputs", json=run | {"datasets": [{"dataset": dataset}]}).raise_for_status()
    assert not mlflow(key).request("GET", "runs/get", params=run).ok


def test_a_read_after_a_promotion_keeps_the_owner(lake, tmp_path):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    colleague, key = user(lake, tmp_path, 2004)
    lake.weft("share", f"/{name}/sales", "--with", f"u:{colleague}", "--write")
    lake.weft("snapshot", "create", f"{name}@then")
    lake.weft("volume", "clone", f"{name}@then", f"{name}-clone")
    lake.catalog(f"{name}-clone").load_table("sales.orders")
    lake.weft("volume", "promote", f"{name}-clone")

    assert numbers(lake.catalog(name, key).load_table("sales.orders")) == [1]
    assert colleague not in lake.weft("catalog", "show", f"/{name}/sales/orders")


def test_errors_of_the_set_up_name_the_remedy(lake):
    assert "warehouse" in lake.call("GET", "config").json()["error"]["message"]
    assert "weft volume create" in lake.call("GET", "config?warehouse=none").text
    assert lake.call("GET", "config?warehouse=..", {"access_key": "a", "secret_key": "b"}).status_code == 401

    with Gateway() as without_s3:
        login = (lake.key["access_key"], lake.key["secret_key"])
        assert "--s3" in requests.get(f"{without_s3.url}/iceberg/v1/config", auth=login, timeout=60).text
