//! Collects JSON keys and metric names, as lines of the released list.

use std::collections::BTreeSet;

use serde_json::Value;
use weft_tests::Shell;

/// Below these keys, the keys of an object are a user's.
const USER_DATA: [&str; 3] = ["metrics", "params", "value"];

#[derive(Default)]
pub(super) struct Survey {
    pub(super) found: BTreeSet<String>,
}

impl Survey {
    /// Runs `weft COMMAND --json ARGS`, and notes the keys that it prints. The shell interprets `args`.
    pub(super) fn run(&mut self, shell: &Shell, command: &str, args: &str) {
        self.json(command, &shell.run(&format!("weft {command} --json {args}")));
    }

    pub(super) fn run_all(&mut self, shell: &Shell, commands: &[(&str, &str)]) {
        for (command, args) in commands {
            self.run(shell, command, args);
        }
    }

    pub(super) fn json(&mut self, command: &str, output: &str) {
        for value in serde_json::Deserializer::from_str(output).into_iter() {
            let value = value.unwrap_or_else(|error| panic!("weft {command}: {error}: {output}"));
            self.keys(&format!("json {command}: "), &value);
        }
    }

    fn keys(&mut self, path: &str, value: &Value) {
        match value {
            Value::Object(fields) => {
                for (key, value) in fields {
                    self.found.insert(format!("{path}.{key}"));
                    if !(value.is_object() && USER_DATA.contains(&key.as_str())) {
                        self.keys(&format!("{path}.{key}"), value);
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| self.keys(&format!("{path}[]"), item)),
            _ => {}
        }
    }

    /// Notes the names and labels on a page of metrics.
    pub(super) fn metrics(&mut self, page: &str) {
        for sample in page.lines().filter(|line| line.starts_with("weft_")) {
            let (name, labels) = sample.split_at(sample.find(['{', ' ']).unwrap());
            self.found.insert(format!("metric {name}"));

            let labels = labels.split(['{', ',']).filter_map(|label| Some(label.split_once("=\"")?.0));
            self.found.extend(labels.map(|label| format!("metric {name}{{{label}}}")));
        }
    }
}
