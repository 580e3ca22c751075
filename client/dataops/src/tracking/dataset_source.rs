//! Parses the descriptions of inputs that MLflow's clients send.

use serde_json::Value;

use super::is_url;
use crate::path::join;

/// The names that `datasets.load_dataset` takes for a file format, and not for a repository.
const FORMATS: [&str; 13] = [
    "arrow",
    "audiofolder",
    "csv",
    "hdf5",
    "imagefolder",
    "json",
    "pandas",
    "parquet",
    "pdffolder",
    "text",
    "videofolder",
    "webdataset",
    "xml",
];
/// Begins a relative path that more likely names a repository outside the cluster. Only its namesakes count.
pub(super) const PERHAPS_LOCAL: &str = "perhaps-local:";
/// Only the engine knows the files behind these.
const OPAQUE_KEYS: [&str; 3] = ["sql", "table_name", "delta_table_name"];

/// The paths and URIs in the source of a dataset, with the main one first.
pub(super) fn locations(source_type: &str, source: &str) -> Vec<String> {
    let source: Value = source.parse().unwrap_or_default();
    let found = match source["path"].as_str() {
        Some(path) if source_type == "hugging_face" => of_hugging_face(path, &source),
        _ => ["uri", "url", "path"].iter().find_map(|key| source[key].as_str()).map(String::from).into_iter().collect(),
    };
    found.iter().map(|location| unchained(location).into()).collect()
}

/// Whether a source is a query or a table's name.
pub(super) fn is_opaque(source: &str) -> bool {
    let source: Value = source.parse().unwrap_or_default();
    !source["path"].is_string() && OPAQUE_KEYS.iter().any(|key| source[key].is_string())
}

/// The last link of an fsspec chain, such as `simplecache::s3://a/b`, has the data.
pub(super) fn unchained(location: &str) -> &str {
    // An IPv6 address has the same separator.
    let is_link = |rest: &&str| rest.split('/').next().is_some_and(|first| !first.contains(']'));
    let mut links = location.rmatch_indices("::").map(|(at, _)| &location[at + 2..]);
    let is_chain = !location.starts_with('/') && !is_url(location);
    links.find(is_link).filter(|_| is_chain).unwrap_or(location)
}

/// The paths in the tag of Spark's autologging, whose lines are `path=PATH[,version=N],format=FORMAT`. `None` stands for
/// a line that was cut short.
pub(crate) fn spark_paths(tag: &str) -> impl Iterator<Item = Option<&str>> {
    tag.lines().map(|line| {
        let (rest, _) = line.strip_prefix("path=").filter(|_| !line.ends_with("..."))?.rsplit_once(",format=")?;
        Some(rest.rsplit_once(",version=").map_or(rest, |(path, _)| path))
    })
}

/// Relative files are in the repository or directory that `path` names, unless that is only a format. The client prefers a
/// directory.
fn of_hugging_face(path: &str, source: &Value) -> Vec<String> {
    let dir = source["data_dir"].as_str();
    let place = |file: &str| match dir {
        Some(dir) if !is_absolute(file) => join(dir, file),
        _ => file.into(),
    };
    let mut found: Vec<String> = strings(&source["data_files"]).into_iter().map(place).collect();
    if found.is_empty() {
        found.extend(dir.map(String::from));
    }
    if FORMATS.contains(&path) && !found.is_empty() {
        return found;
    }

    let (mut all, relative): (Vec<String>, Vec<String>) = found.into_iter().partition(|file| is_absolute(file));
    if is_absolute(path) || path.starts_with('.') || path.matches('/').count() > 1 {
        all.insert(0, path.into());
        return all;
    }

    let revision = source["revision"].as_str();
    all.insert(0, format!("hf://datasets/{path}@{}", revision.unwrap_or("main")));
    if revision.is_none() {
        all.extend(relative.iter().map(|file| format!("{PERHAPS_LOCAL}{}", join(path, file))));
        all.push(format!("{PERHAPS_LOCAL}{path}"));
    }
    all
}

fn is_absolute(location: &str) -> bool {
    location.starts_with(['/', '~']) || location.contains(":/")
}

fn strings(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(all) => all.iter().flat_map(strings).collect(),
        Value::Object(splits) => splits.values().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::proptest;

    use super::*;

    #[test]
    fn a_hugging_face_source_names_all_of_its_files() {
        for (source, expected) in [
            (r#"{"path": "csv", "data_files": {"a": ["x", "s3://b/y"]}, "data_dir": "/d"}"#, "/d/x s3://b/y"),
            (r#"{"path": "csv", "data_dir": "d"}"#, "d"),
            (r#"{"path": "csv", "data_files": "zip://x::simplecache::weft:///d/a.zip"}"#, "weft:///d/a.zip"),
            (
                r#"{"path": "team/d", "data_files": ["x", "/y"]}"#,
                "hf://datasets/team/d@main /y perhaps-local:team/d/x perhaps-local:team/d",
            ),
            (r#"{"path": "/datasets/d@1", "data_files": "x"}"#, "/datasets/d@1"),
            (r#"{"path": "http://[::1]/d"}"#, "http://[::1]/d"),
            (r#"{"path": "csv", "data_files": ["zip://x::/d/a.zip", "s3://b/a::b"]}"#, "/d/a.zip s3://b/a::b"),
            ("[]", ""),
        ] {
            assert_eq!(locations("hugging_face", source).join(" "), expected);
        }
    }

    #[test]
    fn sparks_tag_may_be_cut_short() {
        let tag = "path=s3a://a,b,format=csv\npath=file:/d,version=3,format=delta\npath=/e,format=c...";
        assert_eq!(spark_paths(tag).collect::<Vec<_>>(), [Some("s3a://a,b"), Some("file:/d"), None]);
    }

    proptest! {
        #[test]
        fn any_text_gives_only_parts_of_itself(text in "(path=|,format=|,version=|::|://|[a/.é\n]){0,16}") {
            assert!(text.ends_with(unchained(&text)));
            assert!(spark_paths(&text).flatten().all(|path| text.contains(path)));
        }
    }
}
