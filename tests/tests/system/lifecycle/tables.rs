//! An Iceberg table in each volume, through the running gateway. Each commit replaces its one file, which holds a number.

use apache_avro::types::Value as Avro;
use apache_avro::{Reader, Schema, Writer};
use serde_json::{Value, json};
use weft_tests::wait_for;

use super::checks::becomes;
use super::model::{MAIN, Model, OUTSIDER, USERS};
use super::protocols::{call_api, get_bytes};
use super::site::Site;
use super::steps::{Chooser, Step};
use super::tracking::{list, text};

const TABLE: &str = "namespaces/lake/tables/t";

impl Chooser<'_> {
    pub(super) fn commit_table(&mut self) -> Option<Step> {
        let number = self.model.next_number();
        self.model.volume(&self.volume).contents.table = Some(number);

        let command = format!(": through the Iceberg catalog, commit {number} in {}", self.volume);
        Some(Step { command, table_commit: Some((self.volume.clone(), number)), ..Step::default() })
    }
}

impl Site {
    pub(super) fn create_table(&self) {
        wait_for("the gateway", || self.iceberg("admin", "GET", &format!("{MAIN}/namespaces"), "").is_ok());
        self.iceberg("admin", "POST", &format!("{MAIN}/namespaces"), json!({"namespace": ["lake"]})).unwrap();

        let schema = json!({"fields": [{"id": 1, "name": "n", "type": "long", "required": true}]});
        let table = json!({"name": "t", "schema": schema, "properties": {"format-version": "1"}});
        self.iceberg("admin", "POST", &format!("{MAIN}/namespaces/lake/tables"), table).unwrap();
    }

    pub(super) async fn commit_table(&self, volume: &str, number: u64) {
        let url = |name: &str| format!("s3://{volume}/lake/t/{number}.{name}");
        let file = json!({"type": "record", "name": "file", "fields": [field("file_path", 100, "string".into())]});
        let entry = Avro::Record(vec![("file_path".into(), url("data").into())]);
        let manifest = avro(vec![(field("status", 0, "int".into()), 1.into()), (field("data_file", 2, file), entry)]);
        let manifests = avro(vec![
            (field("manifest_path", 500, "string".into()), url("manifest").into()),
            (field("manifest_length", 501, "long".into()), (manifest.len() as i64).into()),
        ]);
        for (name, bytes) in [("data", number.to_string().into()), ("manifest", manifest), ("list", manifests)] {
            self.admin.write(url(name).trim_start_matches("s3:/"), bytes).await.unwrap();
        }

        let snapshot = json!({"snapshot-id": number, "timestamp-ms": 1, "manifest-list": url("list")});
        let updates = json!([
            {"action": "add-snapshot", "snapshot": snapshot},
            {"action": "set-snapshot-ref", "ref-name": "main", "type": "branch", "snapshot-id": number},
        ]);
        let commit = json!({"requirements": [], "updates": updates});
        becomes("the commit", &Ok(()), || {
            self.iceberg("admin", "POST", &format!("{volume}/{TABLE}"), &commit).map(drop)
        });
    }

    /// Each volume and snapshot has its own table, which names no file outside it. The other tenant finds none.
    pub(super) fn check_tables(&self, model: &Model) {
        for (name, volume) in &model.volumes {
            let now = (name.clone(), format!("s3://{name}/lake/t/"), volume.contents.table);
            let earlier = volume.snapshots.iter().map(|snapshot| {
                let url = format!("s3://{name}/.snapshot/{}/lake/t/", snapshot.name);
                (format!("{name}@{}", snapshot.name), url, snapshot.contents.table)
            });

            for (warehouse, url, number) in earlier.chain([now]) {
                // Only the administrator may relocate it, so the first reader gets a view.
                for user in [USERS[0], "admin"] {
                    becomes(&format!("{user} reads {warehouse}"), &Ok(number), || {
                        self.read_table(user, &warehouse, &url)
                    });
                }
            }
        }

        let hidden = self.iceberg(OUTSIDER, "GET", &format!("{MAIN}/{TABLE}"), "").unwrap_err();
        assert!(hidden.contains("NoSuchWarehouse"), "{hidden}");
    }

    fn read_table(&self, user: &str, warehouse: &str, own: &str) -> Result<Option<u64>, String> {
        let get = |url: &str| match get_bytes(self.s3_port, &self.keys[user], url.trim_start_matches("s3:/")) {
            Ok((200, bytes)) if url.starts_with(own) => Ok(bytes),
            other => Err(format!("{url}: {other:?}")),
        };

        let table = &self.iceberg(user, "GET", &format!("{warehouse}/{TABLE}"), "")?["metadata"];
        let mut snapshots = list(&table["snapshots"]).into_iter();
        let Some(current) = snapshots.find(|each| each["snapshot-id"] == table["current-snapshot-id"]) else {
            return Ok(None);
        };

        let listed = first_record(&get(&text(&current["manifest-list"]))?);
        let manifest = get(&text(&listed["manifest_path"]))?;
        assert_eq!(listed["manifest_length"], manifest.len());
        let data = get(&text(&first_record(&manifest)["data_file"]["file_path"]))?;
        Ok(String::from_utf8_lossy(&data).parse().ok())
    }

    fn iceberg(&self, user: &str, method: &str, path: &str, body: impl ToString) -> Result<Value, String> {
        match call_api(self.api_port, &self.keys[user], &format!("{method} /iceberg/v1/{path}"), &body.to_string()) {
            Ok((200, reply)) => serde_json::from_str(&reply).map_err(|error| format!("{path}: {error} in {reply}")),
            other => Err(format!("{path}: {other:?}")),
        }
    }
}

fn field(name: &str, id: u32, kind: Value) -> Value {
    json!({"name": name, "field-id": id, "type": kind})
}

/// A file with one record of these fields.
fn avro(fields: Vec<(Value, Avro)>) -> Vec<u8> {
    let (fields, values): (Vec<_>, Vec<_>) = fields.into_iter().unzip();
    let record = fields.iter().map(|field| text(&field["name"])).zip(values).collect();
    let schema = Schema::parse(json!({"type": "record", "name": "entry", "fields": fields})).unwrap();

    let mut writer = Writer::new(&schema, Vec::new()).unwrap();
    writer.append_value(Avro::Record(record)).unwrap();
    writer.into_inner().unwrap()
}

fn first_record(file: &[u8]) -> Value {
    Reader::new(file).unwrap().next().unwrap().unwrap().try_into().unwrap()
}
