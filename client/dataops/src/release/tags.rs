//! A version's tags. Weft's are texts such as `approved` or `env=prod`; MLflow's, called labels here, are pairs.

use std::collections::BTreeMap;

use super::Details;
use super::draft::add_new;

/// The result of all changes to a version's tags.
#[derive(Default)]
pub(crate) struct Tags {
    /// What Weft shows, with the earlier values of a key.
    pub(super) listed: Vec<String>,
    /// What a filter matches: labels too. A label replaces the earlier values of its key.
    pub(super) current: Vec<String>,
    /// What MLflow shows. Each of Weft's tags is also a key as a whole.
    pub(crate) labels: BTreeMap<String, String>,
}

impl Tags {
    pub(crate) fn of(details: &Details) -> Tags {
        let mut tags = Tags::default();
        tags.add(&details.release.info.tags);

        let registered = details.provenance.registration.iter().flat_map(|each| &each.labels);
        for (key, value) in details.provenance.labels.iter().chain(registered) {
            tags.set(key, value);
        }

        for annotation in &details.annotations {
            tags.add(&annotation.tags);
            for (key, value) in &annotation.labels {
                match value {
                    Some(value) => tags.set(key, value),
                    None => tags.remove(key),
                }
            }
        }
        tags
    }

    /// Weft's tags only add up, but replace a label that is not listed.
    pub(super) fn add(&mut self, tags: &[String]) {
        for (key, _) in tags.iter().filter_map(|tag| pair(tag)) {
            self.current.retain(|tag| !has_key(tag, key) || self.listed.contains(tag));
        }

        for tag in tags {
            add_new(&mut self.listed, tag.clone());
            add_new(&mut self.current, tag.clone());
            self.labels.entry(tag.clone()).or_default();
            self.labels.extend(pair(tag).map(|(key, value)| (key.to_string(), value.to_string())));
        }
    }

    fn set(&mut self, key: &str, value: &str) {
        let tag = text(key, value);
        if value.is_empty() || self.listed.iter().any(|each| has_key(each, key)) {
            add_new(&mut self.listed, tag.clone());
        }

        self.current.retain(|each| !has_key(each, key));
        add_new(&mut self.current, tag);
        self.labels.insert(key.into(), value.into());
    }

    fn remove(&mut self, name: &str) {
        let stays = |tag: &String| tag != name && !has_key(tag, name);
        self.listed.retain(stays);
        self.current.retain(stays);
        self.labels.retain(|key, value| stays(key) && text(key, value) != name);
    }

    /// The listed tags, without the values that have been replaced.
    pub(crate) fn in_force(&self) -> Vec<String> {
        self.listed.iter().filter(|tag| self.current.contains(tag)).cloned().collect()
    }

    /// The labels that a copy needs beside the listed tags. Those about a publication or an import stay behind.
    pub(super) fn labels_of_copy(&self) -> BTreeMap<String, String> {
        let is_replaced = |key: &str| self.listed.iter().any(|tag| has_key(tag, key) && !self.current.contains(tag));

        let mut implied = Tags::default();
        implied.add(&self.listed);

        let mut labels = self.labels.clone();
        labels.retain(|key, value| is_replaced(key) || implied.labels.get(key) != Some(value));
        labels.retain(|key, _| !key.starts_with("weft.") && !key.starts_with("import."));
        labels
    }
}

fn pair(tag: &str) -> Option<(&str, &str)> {
    tag.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty())
}

fn has_key(tag: &str, key: &str) -> bool {
    pair(tag).is_some_and(|(its, _)| its == key)
}

fn text(key: &str, value: &str) -> String {
    if value.is_empty() { key.into() } else { format!("{key}={value}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_value_counts_and_the_earlier_stays_listed() {
        let mut tags = Tags::default();
        tags.add(&["ok", "env=prod", "lang=en", "lang=fr"].map(String::from));
        tags.set("ok", "true");
        tags.set("env", "dev");
        assert_eq!(tags.in_force(), ["ok", "lang=en", "lang=fr", "env=dev"]);

        assert_eq!(tags.listed, ["ok", "env=prod", "lang=en", "lang=fr", "env=dev"]);
        assert_eq!(tags.current, ["ok", "lang=en", "lang=fr", "ok=true", "env=dev"]);
        assert_eq!([&tags.labels["env"], &tags.labels["env=prod"], &tags.labels["lang"]], ["dev", "", "fr"]);
        assert_eq!(Vec::from_iter(tags.labels_of_copy().into_keys()), ["env", "ok"]);

        tags.remove("env");
        tags.add(&["ok", "lang=de"].map(String::from));
        assert_eq!(tags.current, ["ok", "lang=en", "lang=fr", "ok=true", "lang=de"]);
        assert_eq!(tags.labels["ok"], "true");

        tags.add(&["lang=en".into()]);
        assert_eq!(tags.labels_of_copy()["lang"], "en", "a value that recurs is not the last one listed");
    }
}
