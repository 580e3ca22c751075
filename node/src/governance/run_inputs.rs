//! Recognises runs and logged models among a version's inputs, for its erasure.

/// The entry for the sources of a version's trace: `run:` for a whole run, or else `input:`, and then the directory of
/// the run or logged model. Of a URI, which may hold secrets, only the id is kept.
pub(super) fn as_source(input: &str) -> Option<String> {
    let names: Vec<&str> = input.trim_end_matches('/').split('/').collect();
    let is_mlflow = matches!(names[0], "runs:" | "models:" | "mlflow-artifacts:");

    for (at, id) in names.iter().enumerate() {
        let digits = id.trim_start_matches("m-");
        let Ok(number) = u128::from_str_radix(digits, 16) else { continue };
        let is_run = digits.len() == id.len();

        let experiment = (number >> 96).to_string();
        let is_in_experiment = names[..at].ends_with(&[experiment.as_str(), if is_run { "runs" } else { "models" }]);
        if digits.len() == 32 && (is_mlflow || is_in_experiment) {
            let tag = if is_run && matches!(names[at + 1..], [] | ["artifacts"]) { "run" } else { "input" };
            let start = if input.starts_with('/') { 0 } else { at };
            return Some(format!("{tag}:{}", names[start..=at].join("/")));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_run_is_told_from_its_parts_and_from_other_hashes() {
        let id = "00000007ffffffffffffffffffffffff";
        assert_eq!(as_source(&format!("runs:/{id}")), Some(format!("run:{id}")));
        assert_eq!(as_source(&format!("/v/7/runs/{id}/artifacts")), Some(format!("run:/v/7/runs/{id}")));
        assert_eq!(as_source(&format!("runs:/{id}/base")), Some(format!("input:{id}")));
        assert_eq!(as_source(&format!("models:/m-{id}")), Some(format!("input:m-{id}")));
        assert_eq!(as_source(&format!("s3://bucket/runs/{id}")), None);
    }
}
