use serde_json::{Value, json};

use super::*;

const TABLE: &str = "s3://lake/t";
const NOW_MS: i64 = 1_800_000_000_000;

fn table() -> Metadata {
    let schema = json!({ "fields": [{ "id": 7, "name": "n", "type": "long", "required": true }] });
    let request: NewTable = serde_json::from_value(json!({ "name": "t", "schema": schema })).unwrap();
    request.metadata("u".into(), TABLE, NOW_MS).unwrap()
}

fn commit(table: &Metadata, requirements: Value, updates: Value) -> Result<Metadata, Rejection> {
    let commit: Commit = serde_json::from_value(json!({ "requirements": requirements, "updates": updates })).unwrap();
    commit.apply(Some(table), NOW_MS)
}

fn append(table: &Metadata, id: i64, time_ms: i64) -> Metadata {
    let list = format!("{TABLE}/metadata/{id}.avro");
    let snapshot = json!({ "snapshot-id": id, "sequence-number": id, "timestamp-ms": time_ms, "manifest-list": list });
    let updates = json!([
        { "action": "add-snapshot", "snapshot": snapshot },
        { "action": "set-snapshot-ref", "ref-name": "main", "type": "branch", "snapshot-id": id },
    ]);
    commit(table, json!([]), updates).unwrap()
}

fn log(table: &Metadata) -> Vec<(i64, i64)> {
    table.snapshot_log.iter().map(|entry| (entry.snapshot_id, entry.timestamp_ms - NOW_MS)).collect()
}

#[test]
fn each_requirement_holds_for_one_value() {
    let table = append(&table(), 1, NOW_MS);
    for (kind, key, right, wrong) in [
        ("assert-table-uuid", "uuid", json!("u"), json!("v")),
        ("assert-ref-snapshot-id", "snapshot-id", json!(1), json!(null)),
        ("assert-last-assigned-field-id", "last-assigned-field-id", json!(1), json!(7)),
        ("assert-current-schema-id", "current-schema-id", json!(0), json!(1)),
        ("assert-last-assigned-partition-id", "last-assigned-partition-id", json!(999), json!(1000)),
        ("assert-default-spec-id", "default-spec-id", json!(0), json!(1)),
        ("assert-default-sort-order-id", "default-sort-order-id", json!(0), json!(1)),
    ] {
        let with = |value| commit(&table, json!([{ "type": kind, "ref": "main", key: value }]), json!([]));
        assert_eq!(with(right).as_ref(), Ok(&table), "{kind}");
        assert!(matches!(with(wrong), Err(Rejection::Conflict(_))), "{kind}");
    }
}

#[test]
fn a_wrong_clock_leaves_the_log_in_order() {
    let table = [(1, NOW_MS), (2, 5), (3, 2 * NOW_MS), (4, NOW_MS)];
    let table = table.into_iter().fold(self::table(), |table, (id, time_ms)| append(&table, id, time_ms));
    assert_eq!(log(&table), [(1, 0), (2, 0), (3, 60_000), (4, 60_000)]);
    assert_eq!(table.last_updated_ms, NOW_MS + 60_000);
}

#[test]
fn the_log_has_no_gap_after_an_expiry() {
    let table = (1..=3).fold(table(), |table, id| append(&table, id, NOW_MS + id));
    let expired = commit(&table, json!([]), json!([{ "action": "remove-snapshots", "snapshot-ids": [2] }])).unwrap();
    assert_eq!(log(&expired), [(3, 3)]);
}

#[test]
fn the_oldest_metadata_is_completed_and_keeps_unknown_keys() {
    let old = json!({
        "format-version": 1, "location": TABLE, "last-updated-ms": 1, "last-column-id": 1, "current-snapshot-id": -1,
        "schema": { "type": "struct", "fields": [{ "id": 1, "name": "n", "type": "long", "required": true }] },
        "partition-spec": [{ "name": "n", "transform": "identity", "source-id": 1 }],
        "later": i64::MAX,
    });
    let written: Value =
        serde_json::from_slice(&Metadata::decode(old.to_string().as_bytes()).unwrap().encode()).unwrap();

    assert_eq!(written["partition-specs"][0]["fields"][0]["field-id"], 1000);
    assert_eq!(written["schemas"][0], written["schema"]);
    assert_eq!((&written["later"], &written["current-snapshot-id"]), (&json!(i64::MAX), &json!(-1)));
}

#[test]
fn relocated_metadata_names_nothing_of_its_origin() {
    let paths = json!([{ "action": "set-properties", "updates": { "write.data.path": "s3a://lake/t/files" } }]);
    let base = append(&table(), 1, NOW_MS);
    let mut table = commit(&base, json!([]), paths).unwrap();
    table.succeed(&base, format!("{TABLE}/metadata/0.json"), NOW_MS);

    for naming in [Naming::Stored, Naming::View] {
        let mut copy = table.clone();
        Relocation::new(TABLE, "s3://trial/t", naming).rewrite_metadata(&mut copy).unwrap();
        assert!(!String::from_utf8(copy.encode()).unwrap().contains("lake"), "{copy:?}");

        let view = ViewKey::parse(&copy.snapshots[0].manifest_list).map(|key| (key.table, key.from, key.path));
        assert_eq!(view, (naming == Naming::View).then(|| ("s3://trial/t", TABLE.into(), "metadata/1.avro")));
    }
}

#[test]
fn a_deletion_vector_keeps_its_offset_and_names_the_new_file() {
    let puffin = |table: &str| {
        let footer = json!({ "blobs": [{ "properties": { "referenced-data-file": format!("{table}/data/f") } }] });
        let footer = footer.to_string();
        [b"PFA1vectorPFA1", footer.as_bytes(), &(footer.len() as u32).to_le_bytes(), b"\0\0\0\0PFA1"].concat()
    };
    let relocation = Relocation::new(TABLE, "s3://trial/t", Naming::Stored);
    let rewrite =
        |bytes: Vec<u8>| relocation.rewrite(FileKind::Deletes, bytes.into(), &Sizes::new()).map(|it| it.bytes);

    assert_eq!(rewrite(puffin(TABLE)).unwrap(), puffin("s3://trial/t"));
    assert!(rewrite(b"ORC".to_vec()).unwrap_err().contains("ORC"));
}
