//! Document tables.

use std::path::PathBuf;

use futures::TryStreamExt;
use pyo3::prelude::*;
use weft_dataops::Error;
use weft_dataops::table::{self, Condition, Document, ImportOptions, Json, Range};

use crate::connection::Connection;
use crate::error::Result;
use crate::runtime::{Owned, Progress};

/// A page of a scan ends once it has this many bytes.
const PAGE_BYTES: usize = 8 << 20;

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Table(Owned<table::Table>);

/// The keyword arguments of `import_file`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct CsvOptions {
    types: Vec<(String, String)>,
    delimiter: Option<String>,
    decimal: Option<char>,
    encoding: Option<String>,
}

/// Key, version and JSON text.
type Fields = (String, String, String);

fn fields(document: Document) -> Fields {
    (document.key, document.version.to_string(), document.value.as_str().into())
}

fn condition(version: Option<&str>) -> Result<Condition> {
    Ok(version.map(str::parse).transpose()?.map_or(Condition::Any, Condition::Version))
}

#[pymethods]
impl Table {
    #[new]
    fn new(py: Python<'_>, connection: &Connection, path: &str, create: bool) -> PyResult<Table> {
        let table = connection.0.run(py, async |fs| {
            Ok(if create { table::Table::create(fs, path).await } else { table::Table::open(fs, path).await }?)
        })?;
        Ok(Table(connection.0.process.own(table)))
    }

    fn get(&self, py: Python<'_>, key: &str) -> PyResult<Option<Fields>> {
        self.0.run(py, async |table| Ok(table.get(key).await?.map(fields)))
    }

    fn put(
        &self,
        py: Python<'_>,
        key: &str,
        value: &str,
        if_absent: bool,
        if_version: Option<&str>,
    ) -> PyResult<String> {
        self.0.run(py, async |table| {
            let value = Json::parse(value.as_bytes())
                .map_err(|why| Error::Invalid(format!("{key:?} cannot be stored: {why}")))?;
            let condition = if if_absent { Condition::Absent } else { condition(if_version)? };
            Ok(table.put(key, &value, condition).await?.to_string())
        })
    }

    fn delete(&self, py: Python<'_>, key: &str, if_version: Option<&str>) -> PyResult<()> {
        self.0.run(py, async |table| Ok(table.delete(key, condition(if_version)?).await?))
    }

    /// One page. It is empty only at the end.
    fn scan(
        &self,
        py: Python<'_>,
        prefix: String,
        from: String,
        to: Option<String>,
        limit: usize,
    ) -> PyResult<Vec<Fields>> {
        self.0.run(py, async |table| {
            let mut documents = std::pin::pin!(table.scan(Range { prefix, from, to, limit: Some(limit) }));
            let mut page = Vec::new();
            let mut bytes = 0;
            while bytes < PAGE_BYTES
                && let Some(document) = documents.try_next().await?
            {
                bytes += document.value.as_str().len();
                page.push(fields(document));
            }
            Ok(page)
        })
    }

    /// The number of records, and warnings.
    fn import_file(
        &self,
        py: Python<'_>,
        path: PathBuf,
        field: &str,
        csv: CsvOptions,
        progress: Py<PyAny>,
    ) -> PyResult<(u64, Vec<String>)> {
        let progress = Progress::new(progress);
        self.0.run_with(py, Some(&progress), async |table| {
            let mut options = ImportOptions::default();
            for (column, kind) in csv.types {
                options.types.push((column, kind.parse()?));
            }
            csv.delimiter.iter().try_for_each(|given| options.set_delimiter(given))?;
            options.decimal = csv.decimal;
            options.encoding = csv.encoding;

            let file = std::fs::File::open(&path).map_err(|source| Error::Local { path: path.clone(), source })?;
            let name = path.to_string_lossy();
            let (imported, warnings) = table.import_with(file, &name, field, options, &*progress.counts).await?;
            Ok((imported.records, warnings))
        })
    }
}
