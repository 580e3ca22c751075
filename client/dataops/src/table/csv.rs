//! Turns CSV and TSV, as spreadsheets save them, into JSON Lines.
//!
//! The name of the key's column settles what would otherwise be guessed: the header is the first row that has it, and the
//! delimiter is the one under which a row does.

use std::collections::HashSet;
use std::io::{BufRead, Read, Seek, Write};

use ::csv::StringRecord;

use super::cell::{ColumnType, Notation};
use super::{ImportOptions, Json, key};
use crate::csv_dialect::{self, reader};

/// The header must be within this many rows and bytes.
const MAX_TITLE_ROWS: usize = 50;
const START_BYTES: u64 = 1 << 20;
/// A row that is appended to the input. The parser ends an open quote silently at the end, and then takes this in.
const LAST_ROW: &str = "\u{1}end\u{1}";

const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

/// How a file is laid out.
struct Layout {
    delimiter: u8,
    /// The rows above the header.
    skipped: usize,
    header: Vec<String>,
    key_at: usize,
    /// Whether a space follows each delimiter, as when it is typed by hand.
    is_padded: bool,
}

struct Column {
    /// As a JSON string.
    name: String,
    kind: ColumnType,
}

/// Converts UTF-8 text. Returns warnings, or why it is refused.
pub(super) fn to_json_lines(
    mut input: impl BufRead + Seek,
    field: &str,
    options: &ImportOptions,
    output: &mut impl Write,
) -> Result<Vec<String>, String> {
    let mut start = Vec::new();
    input.by_ref().take(START_BYTES).read_to_end(&mut start).and_then(|_| input.rewind()).map_err(text)?;
    let layout = Layout::find(&String::from_utf8_lossy(&start), field, options.delimiter)?;
    let columns = layout.columns(options)?;
    let notation = Notation { decimal: options.decimal, may_group_with_points: layout.delimiter == b';' };

    let end = format!("\n{LAST_ROW}\n");
    let mut warnings = Vec::new();
    let mut line = 0;
    for (nth, row) in reader(layout.delimiter).from_reader(input.chain(end.as_bytes())).into_records().enumerate() {
        let row = row.map_err(text)?;
        line = row.position().map_or(0, |position| position.line());
        if row.iter().next_back().is_some_and(|cell| cell.contains(LAST_ROW)) {
            if row.len() == 1 && row[0] == *LAST_ROW {
                return Ok(warnings);
            }
            break;
        }

        let is_blank = row.iter().all(|cell| tidy(cell).is_empty());
        if nth < layout.skipped && !is_blank && !row[0].starts_with("sep=") && warnings.is_empty() {
            warnings.push(format!("the rows above the header were skipped, from line {line}"));
        }
        if nth > layout.skipped && !is_blank && !layout.is_header(&row) {
            let json = layout.document(&row, &columns, notation).map_err(|why| format!("line {line}: {why}"))?;
            if TOTALS.iter().any(|total| tidy(&row[layout.key_at]).eq_ignore_ascii_case(total)) {
                warnings.push(format!("line {line} looks like a row of totals, and is imported as a record"));
            }
            writeln!(output, "{}", json.as_str()).map_err(text)?;
        }
    }
    Err(format!("line {line}: a quote is opened and never closed"))
}

impl Layout {
    fn find(start: &str, field: &str, given: Option<u8>) -> Result<Layout, String> {
        let delimiters = if given.is_some() { given.as_slice() } else { csv_dialect::delimiters(start).0 };
        let rows = |delimiter: u8| {
            reader(delimiter).from_reader(start.as_bytes()).into_records().take(MAX_TITLE_ROWS).flatten()
        };
        let names = |row: &StringRecord| row.iter().map(|cell| tidy(cell).to_string()).collect::<Vec<_>>();

        let mut found = Vec::new();
        for delimiter in delimiters.iter().copied() {
            for (skipped, row) in rows(delimiter).enumerate() {
                let header = names(&row);
                let is_padded = row.len() > 1 && row.iter().skip(1).all(|cell| cell.starts_with(' '));
                let key_at = position(&header, field);
                found.extend(key_at.map(|key_at| Layout { delimiter, skipped, header, key_at, is_padded }));
            }
        }

        // A title may be the key's name alone. A file with one column has nothing to split at commas.
        let rank = |it: &Layout| (it.width() == 1, it.skipped, std::cmp::Reverse(it.width()), it.delimiter != b',');
        found.into_iter().min_by_key(rank).ok_or_else(|| {
            let first = delimiters.iter().filter_map(|delimiter| rows(*delimiter).find(|row| row.len() > 1));
            let known: Vec<String> = first.max_by_key(StringRecord::len).iter().flat_map(names).take(10).collect();
            format!("no header has the column {field:?}; the first row has {known:?}")
        })
    }

    /// Up to the last column with a name.
    fn width(&self) -> usize {
        self.header.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1)
    }

    /// Joined files repeat their header.
    fn is_header(&self, row: &StringRecord) -> bool {
        self.width() > 1 && row.iter().map(tidy).eq(self.header.iter().map(String::as_str))
    }

    fn columns(&self, options: &ImportOptions) -> Result<Vec<Column>, String> {
        let mut seen = HashSet::new();
        if let Some(name) = self.header.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            return Err(format!("the header has the column {name:?} twice: rename one"));
        }

        let column = |name: &String| Column { name: serde_json::json!(name).to_string(), kind: ColumnType::Text };
        let mut columns: Vec<Column> = self.header[..self.width()].iter().map(column).collect();
        for (name, kind) in &options.types {
            let at = position(&self.header, name);
            columns
                [at.ok_or_else(|| format!("a type is given for {name:?}, but the columns are {:?}", self.header))?]
            .kind = *kind;
        }
        Ok(columns)
    }

    fn document(&self, row: &StringRecord, columns: &[Column], notation: Notation) -> Result<Json, String> {
        if row.len() < columns.len() || row.iter().skip(columns.len()).any(|cell| !tidy(cell).is_empty()) {
            let remedy = "check its quotes, or remove the line if it is a note";
            return Err(format!("it has {} fields, and the header has {}: {remedy}", row.len(), columns.len()));
        }
        match tidy(&row[self.key_at]) {
            "" => return Err(format!("the key {:?} is empty", self.header[self.key_at])),
            key => _ = key::file_name(key).map_err(text)?,
        }

        let mut fields = Vec::new();
        for (at, (cell, column)) in row.iter().zip(columns).enumerate() {
            let cell = if at == self.key_at || self.is_padded { tidy(cell) } else { cell };
            let value = column.kind.to_json(cell, notation).map_err(|why| format!("column {}: {why}", column.name))?;
            match self.header[at].as_str() {
                "" if cell.is_empty() => {}
                // Such as the index that pandas writes.
                "" => fields.push(format!("\"column {}\":{value}", at + 1)),
                _ => fields.push(format!("{}:{value}", column.name)),
            }
        }
        Json::parse(format!("{{{}}}", fields.join(",")).as_bytes())
    }
}

/// The name of the key's column, as the documents spell it.
pub(super) fn key_field(first_document: &str, field: &str) -> Option<String> {
    let fields: std::collections::BTreeMap<String, serde::de::IgnoredAny> =
        serde_json::from_str(first_document).ok()?;
    let mut names: Vec<String> = fields.into_keys().collect();
    position(&names, field).map(|at| names.swap_remove(at))
}

fn position(header: &[String], name: &str) -> Option<usize> {
    let name = tidy(name);
    let like = || header.iter().position(|other| other.to_lowercase() == name.to_lowercase());
    header.iter().position(|other| other == name).or_else(like).filter(|_| !name.is_empty())
}

/// Joined files have a byte order mark in the middle.
fn tidy(cell: &str) -> &str {
    cell.trim_matches(|letter: char| letter.is_whitespace() || letter == '\u{feff}')
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(text: &str, types: &[(&str, ColumnType)]) -> Result<String, String> {
        let types = types.iter().map(|(name, kind)| (name.to_string(), *kind)).collect();
        let mut output = Vec::new();
        let options = ImportOptions { types, ..ImportOptions::default() };
        to_json_lines(std::io::Cursor::new(text), "id", &options, &mut output)?;
        Ok(String::from_utf8(output).unwrap())
    }

    #[test]
    fn a_table_reads_the_same_however_it_was_saved() {
        let expected = "{\"id\":\"007\",\"note\":\"a, b; c\"}\n{\"id\":\"2\",\"note\":\"\"}\n";
        for saved in [
            "id,note\n007,\"a, b; c\"\n2,\n",
            "id; note\n007;\"a, b; c\"\n2; \n",
            "id\tnote\n007\ta, b; c\n2\t",
            "sep=;\nid;note;;\n007;\"a, b; c\";;\n;;;\n2;;;\n",
            "Notes, March\n\nid\n id | note\n007 |a, b; c\n\u{feff}id| note\n2|\n",
        ] {
            assert_eq!(convert(saved, &[]).as_deref(), Ok(expected), "{saved:?}");
        }
        assert_eq!(
            convert(",id,n\n0,a,01\n", &[("n", ColumnType::Integer)]).unwrap(),
            "{\"column 1\":\"0\",\"id\":\"a\",\"n\":1}\n"
        );
    }

    #[test]
    fn a_bad_row_is_refused_with_its_line() {
        for (saved, cause) in [
            ("id,note\n1,x\n2,a, b\n", "line 3: it has 3 fields"),
            ("id,note\n1,x\nTotal\n", "line 3: it has 1 fields"),
            ("id,note\n1,\"x\n2,y\n", "line 2: a quote"),
            ("id,note\n ,x\n", "line 2: the key"),
            ("id,a,a\n", "twice"),
            ("key;note\n", "[\"key\", \"note\"]"),
        ] {
            assert!(convert(saved, &[]).unwrap_err().contains(cause), "{saved:?}: {:?}", convert(saved, &[]));
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_gives_json_lines_or_a_reason(rows in "[a1,;\"\t\n é\\\\]{0,30}") {
            for line in convert(&format!("id,n\n{rows}"), &[]).unwrap_or_default().lines() {
                proptest::prop_assert!(serde_json::from_str::<serde_json::Value>(line).unwrap()["id"].is_string());
            }
        }
    }
}
