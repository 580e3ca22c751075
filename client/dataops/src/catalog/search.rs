//! Matching and ranking. Every word must occur; rare words, whole words and prominent fields count more.

use super::{Entry, KINDS};
use crate::error::{Error, Result};

const MAX_WORDS: usize = 32;
const MAX_BYTES: usize = 1024;

/// What to search for. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Search {
    /// Words, or their beginnings, in any case and with or without accents. Without any, all entries match.
    pub words: String,
    /// One of [`KINDS`].
    pub kind: Option<String>,
    /// Tags that an entry must have.
    pub tags: Vec<String>,
    /// The most results.
    pub limit: Option<usize>,
}

impl Search {
    pub(super) fn check(&self) -> Result<()> {
        if self.words.len() > MAX_BYTES || self.words.split_whitespace().count() > MAX_WORDS {
            return Err(Error::Invalid(format!("a search has at most {MAX_WORDS} words and {MAX_BYTES} bytes")));
        }
        match self.kind.as_ref().filter(|kind| !KINDS.contains(&kind.as_str())) {
            Some(kind) => Err(Error::Invalid(format!("{kind:?} is not a kind: use one of {}", KINDS.join(", ")))),
            None => Ok(()),
        }
    }

    /// The entries that match, best first, and by path among equals.
    pub(super) fn rank<T>(&self, mut entries: Vec<(T, Entry)>) -> Vec<(T, Entry)> {
        let words = fold(&self.words);
        let tags = self.tags.iter().map(|tag| fold(tag)).collect::<Vec<_>>();
        entries.retain(|(_, entry)| {
            self.kind.as_ref().is_none_or(|kind| *kind == entry.kind)
                && tags.iter().all(|wanted| entry.tags.iter().any(|tag| fold(tag) == *wanted))
        });

        let words: Vec<_> = words.split_whitespace().map(|word| [format!(" {word} "), format!(" {word}")]).collect();
        let weights: Vec<_> = entries.iter().map(|(_, entry)| weights(entry, &words)).collect();
        let rarity =
            |at: usize| (1.0 + weights.len() as f64 / weights.iter().filter(|each| each[at] > 0.0).count() as f64).ln();
        let rarities: Vec<f64> = (0..words.len()).map(rarity).collect();

        let score = |each: &[f64]| each.iter().zip(&rarities).map(|(weight, rarity)| weight * rarity).sum::<f64>();
        let matching = entries.into_iter().zip(&weights).filter(|(_, each)| each.iter().all(|weight| *weight > 0.0));
        let mut scored: Vec<_> = matching.map(|(entry, each)| (score(each), entry)).collect();
        scored.sort_by(|(a, (_, first)), (b, (_, second))| b.total_cmp(a).then_with(|| first.path.cmp(&second.path)));
        scored.into_iter().map(|(_, entry)| entry).collect()
    }
}

/// How well an entry matches each word, which is given as a whole word and as a beginning.
fn weights(entry: &Entry, words: &[[String; 2]]) -> Vec<f64> {
    if words.is_empty() {
        return Vec::new();
    }

    let columns: Vec<_> = entry.columns.iter().map(|column| column.name.as_str()).collect();
    let tags = entry.tags.join(" ");
    let columns = columns.join(" ");
    let fields = [
        (&entry.title, 8.0),
        (&entry.path, 5.0),
        (&tags, 4.0),
        (&columns, 3.0),
        (&entry.description, 2.0),
        (&entry.owner, 1.0),
    ];
    let fields = fields.map(|(text, weight)| (fold(text) + &fold(&split_camel_case(text)), weight));

    let weight = |[whole, start]: &[String; 2]| {
        let found = fields.iter().filter(|(text, _)| text.contains(start));
        found.map(|(text, weight)| if text.contains(whole) { *weight } else { weight / 3.0 }).sum()
    };
    words.iter().map(weight).collect()
}

/// The words of a text in lower-case ASCII, each between spaces.
fn fold(text: &str) -> String {
    let ascii = deunicode::deunicode_with_tofu_cow(text, " ").to_ascii_lowercase();
    let words = ascii.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.fold(String::from(" "), |all, word| all + word + " ")
}

/// `customerId` as `customer Id`; empty if that changes nothing.
fn split_camel_case(text: &str) -> String {
    let mut split = String::with_capacity(text.len());
    let mut after_lower = false;
    for c in text.chars() {
        if after_lower && c.is_uppercase() {
            split.push(' ');
        }
        split.push(c);
        after_lower = c.is_lowercase();
    }
    if split.len() == text.len() { String::new() } else { split }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Column;

    #[test]
    fn search_ranks_and_ignores_case_and_accents() {
        let entry = |path: &str, title: &str, description: &str, column: &str| Entry {
            path: path.into(),
            title: title.into(),
            description: description.into(),
            columns: vec![Column { name: column.into(), kind: None }],
            tags: vec![format!("Tag{path}")],
            ..Entry::default()
        };
        let all = [
            entry("/a", "Weather", "Measured at the cafe\u{301}", "customerId"),
            entry("/b", "Café sales", "", "customer_id"),
            entry("/c", "Cafeteria Straße", "Продажи", "total"),
        ];
        let found = |search: Search| {
            let ranked = search.rank(all.iter().cloned().map(|entry| ((), entry)).collect());
            ranked.into_iter().map(|(_, entry)| entry.path).collect::<String>()
        };
        let words = |words: &str| found(Search { words: words.into(), ..Search::default() });
        assert_eq!(words("CAFE"), "/b/c/a");
        assert_eq!(words("café sales"), "/b");
        assert_eq!(words("customer_id"), "/a/b");
        assert_eq!([words("strasse"), words("ПРОДАЖИ"), words("ales"), words("")], ["/c", "/c", "", "/a/b/c"]);
        assert_eq!(found(Search { tags: vec!["tag/b".into()], ..Search::default() }), "/b");
    }
}
