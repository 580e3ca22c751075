//! The fields of a model card from which `pipeline` takes its task.

use serde_json::Value;
use weft_dataops::release::{Content, Entry, Tree};

use super::{Repo, read};
use crate::error::Result;

const MAX_CARD_BYTES: u64 = 1 << 20;

/// Adds them to a model's description, if its card names a task.
pub(super) async fn add_task(repo: &Repo<'_>, tree: &Tree, described: &mut Value) -> Result<()> {
    let card = read::follow(repo, tree, "README.md").await?;
    let Some(Entry { path, content: Content::File { size: 0..=MAX_CARD_BYTES, .. } }) = card else { return Ok(()) };

    let bytes = repo.caller.fs.read(format!("{}/{path}", tree.directory)).await?;
    let card = String::from_utf8_lossy(&bytes);
    if let Some(task) = field(&card, "pipeline_tag") {
        let implied = read::find(tree, "config.json").map(|_| "transformers");
        described["pipeline_tag"] = task.into();
        described["library_name"] = field(&card, "library_name").or(implied).into();
    }
    Ok(())
}

/// A top-level value of one word in the card's YAML front matter.
fn field<'a>(card: &'a str, name: &str) -> Option<&'a str> {
    let lines = card.trim_start().strip_prefix("---")?.lines();
    let mut front_matter = lines.take_while(|line| line.trim_end() != "---");
    let value = front_matter.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;

    let word = value.split_whitespace().next()?.trim_matches(['"', '\'']);
    (word.starts_with(char::is_alphanumeric) && word != "null").then_some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_front_matter_has_fields() {
        assert_eq!(field("---\r\ntasks: a\r\ntask: 'b' # c\r\n---\r\n", "task"), Some("b"));
        for card in ["task: a", "---\n---\ntask: a", "---\nb:\n  task: a\n---", "---\ntask: null\n---"] {
            assert_eq!(field(card, "task"), None, "{card}");
        }
    }
}
