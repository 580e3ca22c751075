//! A champion and its training data, each in a volume below a governed directory. The directory is renamed, and the
//! volumes are undeleted under other names.
//!
//! The checks use the command, so that they test the build that `WEFT_BINARY` names.

use serde_json::Value;

use super::site::{Script, Site};
use super::steps::{Chooser, Step};
use super::tracking::{list, text};
use super::ways::{USER, WRITTEN};
use super::writers::Event;

/// The governed directory, or its volume. Like the two volumes below it, it has no tenant.
const HOLDER: &str = "org";

/// The present names. Each junction has the name of its volume.
#[derive(Debug)]
pub(super) struct Nested {
    dir: String,
    data: String,
    models: String,
}

#[derive(Clone, Copy)]
pub(super) enum Which {
    Data,
    Models,
}

impl Nested {
    pub(super) fn create(site: &Site, script: &mut Script, is_in_root_volume: bool) -> Nested {
        let dir = if is_in_root_volume { format!("/{HOLDER}") } else { format!("/{HOLDER}/team") };
        let nested = Nested { dir, data: "data".into(), models: "models".into() };
        let dir = &nested.dir;
        let data = nested.path(Which::Data);
        let models = nested.path(Which::Models);

        if !is_in_root_volume {
            site.run(script, format!("weft volume create {HOLDER}"));
        }
        for command in [
            format!("weft mkdir {dir}"),
            format!("weft volume create {} --at {data}", nested.data),
            format!("weft volume create {} --at {models}", nested.models),
            format!("weft policy attach {USER} {dir}"),
            format!("weft mkdir -p -m 777 {{{data},{models}}}/{WRITTEN}/{{library,mount}}"),
            format!("echo rows >answer; weft dataset publish answer {data}/d"),
            format!("echo weights >answer; weft model publish answer {models}/m --input {data}/d@1 --alias champion"),
        ] {
            site.run(script, command);
        }
        nested
    }

    /// The input cannot be retired, and the audit trail and the catalog have both releases at their present paths. A
    /// failure lists each of these that does not hold.
    pub(super) fn check(&self, site: &Site) {
        let releases = [format!("{}/d", self.path(Which::Data)), format!("{}/m", self.path(Which::Models))];
        let path_of = |found: &Value| text(&found["path"]);
        let mut faults = Vec::new();

        let records = list(&site.shell.json(&format!("weft audit --path {} --json", self.dir)));
        let published: Vec<String> =
            records.iter().filter(|record| record["action"] == "release-published").map(path_of).collect();
        if published != releases.each_ref().map(|release| format!("{release}/1")) {
            faults.push(format!("`audit --path {}` has the publications {published:?}", self.dir));
        }

        let mut listed: Vec<String> =
            list(&site.shell.json("weft catalog search '' --json")).iter().map(path_of).collect();
        listed.retain(|path| path.starts_with(&format!("/{HOLDER}")));
        listed.sort();
        if listed != releases {
            faults.push(format!("the catalog lists {listed:?}"));
        }

        let retire = site.shell.command(&format!("weft dataset retire {}@1", releases[0])).output().unwrap();
        let said = String::from_utf8_lossy(&retire.stderr);
        if retire.status.success() {
            faults.push("`retire` has deleted the champion's input".into());
        } else if !said.contains("is used by") {
            faults.push(format!("`retire` fails for another reason than the champion: {said}"));
        }

        assert!(faults.is_empty(), "the nested releases are at {releases:?}, but\n{}", faults.join("\n"));
    }

    fn path(&self, which: Which) -> String {
        match which {
            Which::Data => format!("{}/{}", self.dir, self.data),
            Which::Models => format!("{}/{}", self.dir, self.models),
        }
    }
}

impl Chooser<'_> {
    pub(super) fn rename_above_junctions(&mut self) -> Option<Step> {
        let number = self.model.next_number();
        let nested = self.model.nested.as_mut()?;
        let dir = format!("{}{number}", nested.dir.trim_end_matches(char::is_numeric));
        let command = format!("weft mv {} {dir}", nested.dir);

        let from = nested.path(Which::Models);
        nested.dir = dir;
        let to = nested.path(Which::Models);
        Some(Step { command, event: Some(Event::Moves { from, to }), ..Step::default() })
    }

    pub(super) fn undelete_elsewhere(&mut self, which: Which) -> Option<Step> {
        let number = self.model.next_number();
        let nested = self.model.nested.as_mut()?;

        let from = nested.path(which);
        let (name, new) = match which {
            Which::Data => (&mut nested.data, format!("data{number}")),
            Which::Models => (&mut nested.models, format!("models{number}")),
        };
        let old = std::mem::replace(name, new.clone());
        let to = nested.path(which);

        // The old junction would work again, and hide what relies on the old path.
        let delete = format!("weft volume delete {old} --yes --discard-releases; weft rm {from}");
        let command = format!("{delete}; weft volume undelete {old} --as {new} --at {to}");
        let event = Some(Event::Moves { from, to });
        Some(Step { command, recorded: Some("volume-undeleted"), event, ..Step::default() })
    }
}
