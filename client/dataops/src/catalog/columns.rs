//! The columns of CSV, Parquet and Delta data, from headers and schemas alone.

use std::collections::HashSet;

use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::errors::ParquetError;
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::schema::types::Type;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{header, text};
use crate::csv_dialect;

/// How much of a Parquet footer is read. The schema comes first in it.
pub(super) const MAX_SCHEMA_BYTES: usize = 256 << 10;
/// The decoder recurses once for each level of a schema of that size.
const SCHEMA_STACK_BYTES: usize = 256 << 20;
pub(super) const MAX_NAME: usize = 128;
const SAMPLED_ROWS: usize = 20;

/// A column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// Its type, which CSV does not state.
    #[serde(rename = "type")]
    pub kind: Option<String>,
}

fn column(name: &str, kind: Option<&str>) -> Column {
    Column { name: text::line(name, MAX_NAME), kind: kind.map(|kind| text::line(kind, MAX_NAME).to_lowercase()) }
}

/// The first rows of a CSV file, from its start, in whichever encoding and with whichever delimiter it was saved.
pub fn csv_rows(start: &[u8], most: usize) -> Result<Vec<Vec<String>>, String> {
    let text = text::decode(start)?;
    let (delimiters, text) = csv_dialect::delimiters(text.trim_start_matches('\n'));

    let rows = |delimiter: &u8| {
        let mut reader = csv_dialect::reader(*delimiter);
        reader.trim(csv::Trim::All);
        reader.from_reader(text.as_bytes()).into_records().take(most).flatten().collect::<Vec<_>>()
    };
    // The right delimiter splits most rows alike.
    let fit = |rows: &Vec<csv::StringRecord>| {
        let widths = || rows.iter().map(csv::StringRecord::len).filter(|width| *width > 1);
        widths().map(|width| (widths().filter(|other| *other == width).count(), width)).max()
    };

    let rows = delimiters.iter().rev().map(rows).max_by_key(fit).unwrap_or_default();
    Ok(rows.iter().map(|row| row.iter().map(String::from).collect()).collect())
}

/// The header of a CSV file. A first row that looks like data is not reported.
pub(super) fn of_csv(start: &[u8]) -> Result<Vec<Column>, String> {
    let rows = csv_rows(start, SAMPLED_ROWS)?;
    let width = rows.iter().map(Vec::len).max().unwrap_or(0);
    let is_title = |row: &&Vec<String>| {
        let filled = row.iter().filter(|field| !field.is_empty()).count();
        filled == 0 || filled == 1 && (width > 2 || row.len() < width)
    };
    let (header, rows) = rows[rows.iter().take_while(is_title).count()..].split_first().ok_or("it has no header")?;

    let is_used = |at: usize| rows.iter().any(|row| row.get(at).is_some_and(|cell| !cell.is_empty()));
    if rows.len() > 1 && rows.iter().all(|row| row.len() > header.len() + 1) {
        return Err("its first line has fewer fields than the others, so it is not a header".into());
    } else if header.iter().enumerate().skip(1).any(|(at, name)| name.is_empty() && is_used(at)) {
        return Err("its header has gaps: give each column a name, in one row".into());
    }

    match header::is_header(header, rows) {
        true => Ok(header.iter().filter(|name| !name.is_empty()).map(|name| column(name, None)).collect()),
        false => Err("its first row looks like data, not column names: add a header".into()),
    }
}

/// The columns that Hive's layout keeps in the names of directories, as in `country=no/part-0.parquet`.
pub(super) fn of_partitions(file: &str) -> Vec<Column> {
    let name =
        |dir: &str| urlencoding::decode(dir.split_once('=')?.0).ok().filter(|name| !name.is_empty()).map(String::from);
    crate::path::split(file).0.split('/').filter_map(name).map(|name| column(&name, None)).collect()
}

/// The length of a Parquet file's footer, from the file's last eight bytes.
pub(super) fn parquet_footer(end: &[u8]) -> Result<u64, String> {
    match end.split_first_chunk() {
        Some((length, b"PAR1")) => Ok(u32::from_le_bytes(*length).into()),
        _ => Err("it is not a whole, unencrypted Parquet file".into()),
    }
}

/// The top-level fields of a Parquet file, from the start of its footer.
pub(super) fn of_parquet(footer: &[u8]) -> Result<Vec<Column>, ParquetError> {
    let schema = ParquetMetaDataReader::decode_schema(footer)?;
    Ok(schema.root_schema().get_fields().iter().map(|field| column(field.name(), Some(&type_name(field)))).collect())
}

/// Runs a decoder, such as Parquet's, which may recurse deeply or panic on a damaged file.
pub(crate) async fn on_large_stack<T: Send + 'static, E: ToString + Send + 'static>(
    decode: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let (result, decoded) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().stack_size(SCHEMA_STACK_BYTES);
    thread.spawn(move || _ = result.send(decode())).map_err(|error| error.to_string())?;
    decoded.await.map_err(|_| "it is damaged")?.map_err(|error| error.to_string())
}

fn type_name(field: &Type) -> String {
    use ConvertedType as Converted;
    let info = field.get_basic_info();
    let word = |name: String| name.chars().take_while(char::is_ascii_alphanumeric).collect();

    match (info.logical_type_ref(), info.converted_type()) {
        (_, Converted::UTF8) => "string".into(),
        (Some(LogicalType::Integer(int)), _) => format!("{}int{}", if int.is_signed { "" } else { "u" }, int.bit_width),
        (Some(logical), _) => word(format!("{logical:?}")),
        (None, Converted::NONE) if !field.is_primitive() => "struct".into(),
        (None, Converted::NONE) if field.get_physical_type() == Physical::INT96 => "timestamp".into(),
        (None, Converted::NONE) => field.get_physical_type().to_string(),
        // Older writers state only such names as `UINT_32` and `TIMESTAMP_MILLIS`.
        (None, converted) => word(converted.to_string().replace("INT_", "INT")),
    }
}

/// The columns that a commit in `_delta_log` sets, if it sets any.
pub(super) fn of_delta(commit: &[u8]) -> Option<Vec<Column>> {
    let schema_of = |line: &[u8]| {
        memchr::memmem::find(line, b"\"schemaString\"")?;
        of_schema(serde_json::from_slice::<Value>(line).ok()?["metaData"]["schemaString"].as_str()?.as_bytes())
    };
    commit.split(|byte| *byte == b'\n').find_map(schema_of)
}

/// The columns of a Delta schema.
pub(super) fn of_schema(schema: &[u8]) -> Option<Vec<Column>> {
    of_fields(&serde_json::from_slice(schema).ok()?)
}

/// The columns of the current schema in Iceberg's metadata.
pub(super) fn of_iceberg(metadata: &[u8]) -> Option<Vec<Column>> {
    let metadata: Value = serde_json::from_slice(metadata).ok()?;
    let mut schemas = metadata["schemas"].as_array().into_iter().flatten();
    of_fields(
        schemas.find(|schema| schema["schema-id"] == metadata["current-schema-id"]).unwrap_or(&metadata["schema"]),
    )
}

/// The columns of a schema of Iceberg or Delta.
pub(crate) fn of_fields(schema: &Value) -> Option<Vec<Column>> {
    let field = |field: &Value| {
        Some(column(field["name"].as_str()?, field["type"].as_str().or(field["type"]["type"].as_str())))
    };
    schema["fields"].as_array()?.iter().map(field).collect()
}

/// Keeps the first column of each name.
pub(super) fn deduplicate(columns: &mut Vec<Column>) {
    let mut seen = HashSet::new();
    columns.retain(|column| seen.insert(column.name.clone()));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;

    use super::*;

    fn shown(columns: Vec<Column>) -> Vec<String> {
        columns
            .into_iter()
            .map(|Column { name, kind }| kind.map_or(name.clone(), |kind| format!("{name} {kind}")))
            .collect()
    }

    #[test]
    fn a_header_reads_the_same_however_it_was_saved() {
        let utf16 =
            "\u{feff}id\tcafé\tprice\r\n1\tx\t2\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        for saved in [
            "id,café,price\n1,x,2.5\n".as_bytes(),
            "\u{feff}id;café;price\r\n1;x, y, z, w;2,5\r\n".as_bytes(),
            "sep=;\r\n\"id\"; café ;price;\r\n1;\"a\r\nb\";2;\r\n".as_bytes(),
            "\n,id,café,price\r0,1,x,2\r".as_bytes(),
            "id|café|price".as_bytes(),
            "# Exported today\nSales;;\n;;\nid;café;price\n1;x;2\n".as_bytes(),
            b"id,caf\xe9,price\n",
            &utf16,
        ] {
            assert_eq!(of_csv(saved).map(shown), Ok(vec!["id".into(), "café".into(), "price".into()]), "{saved:?}");
        }
    }

    #[test]
    fn names_may_be_years_figures_or_words_of_the_data() {
        for saved in [
            "country,2019,2020\nPeru,15,25\nChad,35,45",
            "country,2019\nPeru,1.5",
            "country,1990,2000,2010\nDE,1,2,3",
            "model,recall@10\nbm25,0.5",
            "#,name,city\n1,Ann,Oslo",
            "feature,25%,50%\nage,31.0,39.0",
            "state,1/22/20,18-64\nOhio,0,7",
            "word,count\nthe,90\nword,7",
            "id,0.1,0.9\n1,4.5,7.5",
            "0,1,2\n0.5,0.1,0.7",
            "from,to\na,b\nfrom,to\nc,d",
        ] {
            assert_eq!(
                of_csv(saved.as_bytes()).map(shown).map(|it| it.join(",")).as_deref(),
                Ok(saved.lines().next().unwrap())
            );
        }
        assert_eq!(shown(of_partitions("t/country=no/a%20b=1/x=1.csv")), ["country", "a b"]);
    }

    #[test]
    fn data_is_not_taken_for_a_header() {
        for saved in [
            "Ann,34\nBob,35\n",
            "ann@example.com,x\n",
            "Ann,2019,2020\nBob,2018,2021",
            "Ann,2000\nBob,350",
            "Ann,n/a,34\nBob,1,35",
            "A1,Ann,34\n7,Bob,35",
            "Ann,1990-01-02\nBob,1991-03-04",
            "Ann,555-1234\nBob,(555) 123",
            "Ann,Oslo\nBob,Oslo\n",
            "Who,,What,\na,b,c,d\n",
            "Who,What,\na,b,c\n",
            "",
            "a\0",
        ] {
            assert!(of_csv(saved.as_bytes()).is_err(), "{saved:?}");
        }
    }

    fn footer() -> Vec<u8> {
        let schema = "message m { required int64 id; optional binary name (STRING); optional int32 day (DATE); \
            optional int32 n (UINT_32); optional group address { optional double x; } }";
        let schema = Arc::new(parse_message_type(schema).unwrap());
        let file = SerializedFileWriter::new(Vec::new(), schema, Default::default()).unwrap().into_inner().unwrap();
        let (rest, end) = file.split_at(file.len() - 8);
        rest[rest.len() - parquet_footer(end).unwrap() as usize..].to_vec()
    }

    #[test]
    fn schemas_give_names_and_types() {
        assert_eq!(
            shown(of_parquet(&footer()).unwrap()),
            ["id int64", "name string", "day date", "n uint32", "address struct"]
        );
        let schema = r#"{"fields":[{"name":"id","type":"long"},{"name":"tags","type":{"type":"array"}}]}"#;
        let commit = format!("{{\"add\":{{}}}}\n{}\n", serde_json::json!({"metaData": {"schemaString": schema}}));
        assert_eq!(shown(of_delta(commit.as_bytes()).unwrap()), ["id long", "tags array"]);
        assert_eq!(of_delta(b"{\"add\":{}}\n"), None);

        let iceberg = r#"{"current-schema-id":1,"schemas":[{"schema-id":0,"fields":[{"name":"ssn","type":"string"}]},
            {"schema-id":1,"fields":[{"name":"id","type":"long"}]}]}"#;
        assert_eq!(shown(of_iceberg(iceberg.as_bytes()).unwrap()), ["id long"]);
    }

    proptest::proptest! {
        #[test]
        fn damaged_files_give_columns_or_a_reason(at in 0..60usize, byte: u8, text in "[a1,;\"\t\r\n é]{0,40}") {
            let mut footer = footer();
            footer[at] = byte;
            let parquet = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(on_large_stack(move || of_parquet(&footer)));
            for result in [parquet, of_csv(text.as_bytes())] {
                proptest::prop_assert!(result.map_or_else(|why| !why.is_empty(), |all| all.iter().all(|c| c.name.len() <= MAX_NAME)));
            }
        }
    }
}
