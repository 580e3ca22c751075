//! Warns of tables whose formats cannot follow a clone or a promotion. That is done by then, so nothing here fails.

use weft_client::Client;
use weft_client::fs::Fs;
use weft_dataops::iceberg::ForeignTables;

use crate::{output, system};

/// Tables with absolute paths still lead to the origin's files.
pub(super) async fn warn_of_clone(client: &Client, clone: &str, origin: &str) {
    let found = find(client, clone).await;

    let danger = format!("in the clone still changes or deletes the files of volume {origin}");
    if let Some(dirs) = some(&found.iceberg) {
        output::note(format!(
            "warning: another catalog's Iceberg tables are at {dirs}. A write or a purge through that catalog {danger}: \
             register them with Weft's catalog instead"
        ));
    }
    if !found.is_complete {
        output::note(format!(
            "not all of the volume was searched for Iceberg tables of other catalogs: a write to such a table {danger}"
        ));
    }
    if let Some(dirs) = some(&found.spark_streams) {
        output::note(format!(
            "warning: Spark finds no rows in a clone of a stream's output, as at {dirs}: publish it as a dataset instead"
        ));
    }
}

/// A Delta or Lance commit does not name its predecessor, so nothing can tell that it is for another history.
pub(super) async fn warn_of_swap(client: &Client, volume: &str) {
    for warning in swap_warnings(&find(client, volume).await) {
        output::note(warning);
    }
}

fn swap_warnings(found: &ForeignTables) -> Vec<String> {
    let danger = "they would apply changes to the former rows";
    let mut warnings = Vec::new();

    for (kind, dirs) in [("Delta", &found.delta), ("Lance", &found.lance)] {
        if let Some(dirs) = some(dirs) {
            warnings.push(format!("warning: restart the jobs that use the {kind} tables at {dirs}: {danger}"));
        }
    }
    if !found.is_complete {
        warnings.push(format!(
            "not all of the volume was searched for Delta and Lance tables. Restart the jobs that use any: {danger}"
        ));
    }
    warnings
}

/// A search that fails counts as incomplete.
async fn find(client: &Client, volume: &str) -> ForeignTables {
    let search = async { ForeignTables::find(&Fs::of_volume(client.clone(), system::cred(), volume).await?).await };
    Box::pin(search).await.unwrap_or_default()
}

fn some(dirs: &[String]) -> Option<String> {
    match dirs {
        [] => None,
        [only] => Some(format!("{only:?}")),
        [first, rest @ ..] => Some(format!("{first:?} and {} more", rest.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_reports_an_incomplete_search() {
        let mut found = ForeignTables::default();
        assert!(swap_warnings(&found)[0].starts_with("not all of the volume was searched"));

        found.delta.push("/t".into());
        assert_eq!(swap_warnings(&found).len(), 2);

        found.is_complete = true;
        assert_eq!(swap_warnings(&found).len(), 1);

        found.lance.push("/l".into());
        assert!(swap_warnings(&found)[1].contains("Lance tables at \"/l\""));
    }
}
