//! The file of `weft gateway --config`. Its keys are the command's options, so both have one definition and one check.
//!
//! `ui_host = ["a", "b"]` stands for `--ui-host a --ui-host b`, `issuer` in `[oidc]` for `--oidc-issuer`, and
//! `"a" = "b"` in `[oidc.group]` for `--oidc-group a=b`.

use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Command};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

const SUBCOMMAND: &str = "gateway";
/// Options that mean nothing in a file.
const NOT_SETTINGS: [&str; 4] = ["config", "print-config", "help", "version"];
const MAX_BYTES: u64 = 1 << 20;

/// The options that a file adds to the command line.
pub(super) struct ConfigFile {
    path: PathBuf,
    settings: Vec<Setting>,
}

#[derive(Debug, PartialEq, Eq)]
struct Setting {
    /// The long name of its option.
    option: String,
    /// `None` for a switch.
    value: Option<OsString>,
    line: usize,
}

struct Parser<'a> {
    options: &'a [Arg],
    text: &'a str,
    /// Relative paths begin here.
    dir: &'a Path,
    settings: Vec<Setting>,
}

/// A line, and what is wrong with it.
type Fault = (usize, String);

impl ConfigFile {
    /// Reads the file that a command line names, if it does, without the options that the command line has.
    pub(super) fn named_in(args: &[OsString]) -> Result<Option<ConfigFile>, clap::Error> {
        if !args.iter().any(|arg| arg == SUBCOMMAND) {
            return Ok(None);
        }

        let Ok(matches) = super::command().ignore_errors(true).try_get_matches_from(args) else { return Ok(None) };
        let Some(matches) = matches.subcommand_matches(SUBCOMMAND) else { return Ok(None) };
        let Some(path) = matches.get_one::<PathBuf>("config") else { return Ok(None) };

        let options = options();
        let failed = |why| clap::Error::raw(ErrorKind::InvalidValue, format!("{}{why}\n", path.display()));
        let text = read(path).map_err(|error| failed(format!(": {error}")))?;
        let parsed = parse(&options, &text, path.parent().unwrap_or(Path::new("")));
        let mut settings = parsed.map_err(|(line, why)| failed(format!(", line {line}: {why}")))?;

        for option in options
            .iter()
            .filter(|option| matches.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine))
        {
            settings.retain(|setting| option.get_long() != Some(&setting.option));
        }

        Ok(Some(ConfigFile { path: path.clone(), settings }))
    }

    pub(super) fn args(&self) -> impl Iterator<Item = OsString> {
        self.settings.iter().map(|Setting { option, value, .. }| {
            let mut arg = OsString::from(format!("--{option}"));
            value.iter().for_each(|value| arg.extend(["=".as_ref(), value.as_os_str()]));
            arg
        })
    }

    /// Adds the place to an error about an option that came from the file.
    pub(super) fn locate(&self, error: clap::Error) -> clap::Error {
        let named = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
        let option = named.trim_start_matches('-').split(' ').next().unwrap_or_default();
        let value = error.get(ContextKind::InvalidValue).map(|value| OsString::from(value.to_string()));

        let of_option = self.settings.iter().filter(|setting| setting.option == option);
        let Some(setting) = of_option.min_by_key(|setting| setting.value != value) else {
            return self.name_missing(error, &named);
        };
        let text = error.to_string();
        let why = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        clap::Error::raw(error.kind(), format!("{}, line {}: {why}\n", self.path.display(), setting.line))
    }

    fn name_missing(&self, error: clap::Error, named: &str) -> clap::Error {
        if error.kind() != ErrorKind::MissingRequiredArgument {
            return error;
        }
        let why = format!("these are missing from both {} and the command line: {named}\n", self.path.display());
        clap::Error::raw(error.kind(), why)
    }
}

/// A file in which every option is a comment.
pub(crate) fn template() -> String {
    let mut text =
        String::from("# The settings of `weft gateway --config FILE`. Paths are relative to this file, or to ~/.\n");
    for option in options() {
        let key = option.get_long().unwrap_or_default().replace('-', "_");
        let name = option.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
        let value = option.get_default_values().first().map_or(name.into(), |value| value.to_string_lossy());
        let value = match option.get_action() {
            ArgAction::SetTrue => "false".into(),
            ArgAction::Append => format!("[{value:?}]"),
            _ => format!("{value:?}"),
        };

        // Writing to a string cannot fail.
        let _ = write!(text, "\n# {}\n# {key} = {value}\n", option.get_help().cloned().unwrap_or_default());
    }
    text
}

/// The gateway's options, and those of its connection.
fn options() -> Vec<Arg> {
    let command = super::command();
    let gateway = command.find_subcommand(SUBCOMMAND).into_iter().flat_map(Command::get_arguments);
    let all = command.get_arguments().chain(gateway);
    all.filter(|option| option.get_long().is_some_and(|long| !NOT_SETTINGS.contains(&long))).cloned().collect()
}

fn read(path: &Path) -> std::io::Result<String> {
    use std::io::Read;
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(std::io::Error::other("it is larger than 1 MiB"));
    }

    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| std::io::Error::other("it is not text in UTF-8: save it in that encoding"))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

fn parse(options: &[Arg], text: &str, dir: &Path) -> Result<Vec<Setting>, Fault> {
    let mut parser = Parser { options, text, dir, settings: Vec::new() };
    let syntax =
        |error: toml::de::Error| (parser.line(error.span().map_or(0, |span| span.start)), error.message().into());
    let table = DeTable::parse(text).map_err(syntax)?;

    parser.table("", table.get_ref())?;
    Ok(parser.settings)
}

impl Parser<'_> {
    fn table(&mut self, prefix: &str, table: &DeTable<'_>) -> Result<(), Fault> {
        for (key, value) in table {
            let long = format!("{prefix}{}", key.get_ref().replace('_', "-"));
            let option = self.options.iter().find(|option| option.get_long() == Some(&long));
            match (option, value.get_ref()) {
                (Some(option), DeValue::Table(pairs)) if takes_pairs(option) => self.pairs(option, pairs)?,
                (_, DeValue::Table(inner)) if self.has_options_below(&long) => {
                    self.table(&format!("{long}-"), inner)?
                }
                // Without any value, the option would admit everyone.
                (Some(_), DeValue::Array(items)) if items.is_empty() && long == "oidc-require" => {
                    return Err((self.line(key.span().start), "give at least one value, or leave the line out".into()));
                }
                (Some(option), DeValue::Array(items)) if matches!(option.get_action(), ArgAction::Append) => {
                    items.iter().try_for_each(|item| self.value(option, "", item))?;
                }
                (Some(option), _) => self.value(option, "", value)?,
                (None, _) => return Err((self.line(key.span().start), unknown(&long))),
            }
        }
        Ok(())
    }

    fn pairs(&mut self, option: &Arg, pairs: &DeTable<'_>) -> Result<(), Fault> {
        for (key, value) in pairs {
            if self.is_misplaced(key) {
                let why = format!(
                    "{} is a setting, but stands among the values of a claim: move it above that table, or put it \
                     into quotes",
                    key.get_ref()
                );
                return Err((self.line(key.span().start), why));
            }

            let prefix = format!("{}=", key.get_ref());
            match value.get_ref() {
                DeValue::Array(items) => items.iter().try_for_each(|item| self.value(option, &prefix, item))?,
                DeValue::Table(_) => {
                    return Err((self.line(key.span().start), "put a key with dots into quotes".into()));
                }
                _ => self.value(option, &prefix, value)?,
            }
        }
        Ok(())
    }

    fn value(&mut self, option: &Arg, prefix: &str, value: &Spanned<DeValue<'_>>) -> Result<(), Fault> {
        let line = self.line(value.span().start);
        let long = option.get_long().unwrap_or_default();
        let is_switch = matches!(option.get_action(), ArgAction::SetTrue);
        let is_file = option.get_value_names().is_some_and(|names| names == ["FILE"] || names == ["DIR"]);

        let value = match value.get_ref() {
            DeValue::Boolean(false) if is_switch => return Ok(()),
            DeValue::Boolean(true) if is_switch => None,
            _ if is_switch => return Err((line, format!("{} must be true or false", long.replace('-', "_")))),
            DeValue::String(text) if is_file => Some(self.local_path(text).map_err(|why| (line, why))?.into()),
            DeValue::String(text) => Some(format!("{prefix}{text}").into()),
            DeValue::Integer(number) => Some(format!("{prefix}{number}").into()),
            _ => return Err((line, format!("{} needs a text in quotes here", long.replace('-', "_")))),
        };
        self.settings.push(Setting { option: long.into(), value, line });
        Ok(())
    }

    /// No shell has seen the file, so `~/` is expanded here.
    fn local_path(&self, text: &str) -> Result<PathBuf, String> {
        let Ok(below_home) = Path::new(text).strip_prefix("~") else { return Ok(self.dir.join(text)) };
        match std::env::home_dir() {
            Some(home) => Ok(home.join(below_home)),
            None => Err(format!("there is no home directory for {text}: give its full path")),
        }
    }

    /// One option is not enough, or the misspelt `[oidc.groups]` would pass as the start of `oidc_groups_claim`.
    fn has_options_below(&self, long: &str) -> bool {
        let below = self.options.iter().filter_map(|option| option.get_long()?.strip_prefix(long)?.strip_prefix('-'));
        below.count() > 1
    }

    /// A line that is added at the end of a file lands in its last table. A lost `require` would admit everyone.
    fn is_misplaced(&self, key: &Spanned<DeString<'_>>) -> bool {
        let is_quoted = self.text[key.span()].starts_with(['"', '\'']);
        let long = key.get_ref().replace('_', "-");
        let is_named = |option: &str| option == long || option.split_once('-').is_some_and(|(_, rest)| rest == long);
        !is_quoted && self.options.iter().filter_map(Arg::get_long).any(is_named)
    }

    fn line(&self, at: usize) -> usize {
        1 + self.text.bytes().take(at).filter(|byte| *byte == b'\n').count()
    }
}

/// Suggests the option that clap would.
fn unknown(long: &str) -> String {
    let error = super::command().try_get_matches_from(["weft", SUBCOMMAND, &format!("--{long}")]).err();
    let nearest = error.and_then(|error| error.get(ContextKind::SuggestedArg).map(ToString::to_string));

    let key = |long: &str| long.trim_start_matches('-').replace('-', "_");
    match nearest {
        Some(nearest) => format!("unknown setting {}: did you mean {}?", key(long), key(&nearest)),
        None => format!("unknown setting {}: `weft gateway --print-config` lists them", key(long)),
    }
}

fn takes_pairs(option: &Arg) -> bool {
    option.get_value_names().is_some_and(|names| names.iter().any(|name| name.contains('=')))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command, GatewayArgs};

    fn gateway(text: &str, flags: &[&str]) -> Result<(Vec<String>, GatewayArgs), String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gateway.toml");
        std::fs::write(&path, text).unwrap();

        let args = [&["weft", "gateway", "--config", path.to_str().unwrap()], flags].concat();
        let cli = Cli::from_args(args).map_err(|error| error.to_string())?;
        let Command::Gateway(args) = cli.command else { panic!("another command") };
        Ok((cli.connect.connect, *args))
    }

    #[test]
    fn a_file_gives_the_options_that_the_command_line_lacks() {
        let text =
            "\u{feff}connect = ['a', 'b:1']\r\nui = 7490\r\ns3 = ':1'\nui-host = ['x', 'y']\nallow_plaintext = false
            [tls]\ncert = 'chain.pem'\nkey = '/key.pem'
            [oidc]\nissuer = 'https://id.example'\nclient_id = '-weft'\nrole = ['a=lead']
            [oidc.group]\n'cn=a,ou=b' = ['risk', 'staff']";
        let (connect, args) = gateway(text, &["--s3", ":2", "--ui-host", "z"]).unwrap();
        assert_eq!(connect, ["a:7400", "b:1"]);
        assert_eq!([args.ui.unwrap(), args.s3.unwrap()], ["127.0.0.1:7490", "127.0.0.1:2"]);
        assert_eq!(args.ui_hosts, ["z"]);
        assert!(args.tls.tls_cert.unwrap().is_absolute() && args.tls.tls_key.unwrap() == Path::new("/key.pem"));

        let config = args.oidc.config().unwrap().unwrap();
        assert_eq!(config.client_id, "-weft");
        assert_eq!(config.mapping.groups, ["cn=a,ou=b=risk", "cn=a,ou=b=staff"].map(|rule| rule.parse().unwrap()));
        assert_eq!(config.mapping.roles.len(), 1);
    }

    #[test]
    fn a_path_may_begin_at_the_home_directory() {
        let (_, args) = gateway("ui = ':1'\n[tls]\ncert = '~/tls/chain.pem'\nkey = '~key.pem'", &[]).unwrap();
        assert_eq!(args.tls.tls_cert.unwrap(), std::env::home_dir().unwrap().join("tls/chain.pem"));
        assert!(args.tls.tls_key.unwrap().ends_with("~key.pem"));
    }

    #[test]
    fn an_error_names_its_line() {
        for (text, expected) in [
            ("ui = ':1'\n[oidc]\nisuer = 'x'", "line 3: unknown setting oidc_isuer: did you mean oidc_issuer?"),
            ("\nui = 'x'", "line 2: invalid value 'x'"),
            ("ui = ':1'\noidc_group = [\n'a=b',\n'c=d e']", "line 4: invalid value 'c=d e'"),
            ("ui = [':1']", "line 1: ui needs a text"),
            ("ui = ':1'\nallow_plaintext = 'no'", "line 2: allow_plaintext must be true or false"),
            ("ui = ':1'\n[oidc.group]\na.b = 'c'", "line 3: put a key with dots into quotes"),
            ("ui = ':1'\n[oidc.role]\na = 'b'\nrequire = ['Staff']", "line 4: require is a setting"),
            ("ui = ':1'\n[oidc.role]\na = 'goverance'", "line 3: invalid value 'a=goverance'"),
            ("ui = ':1'\n[oidc]\nrequire = []", "line 3: give at least one value"),
            ("ui = ':1'\n[oidc.groups]\na = 'b'", "line 2: unknown setting oidc_groups"),
            ("ui = :1", "line 1: "),
            ("ui = ':1'\noidc_group = 'a=b'", "--oidc-issuer"),
        ] {
            let error = gateway(text, &[]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn every_line_of_the_template_is_a_setting() {
        let template = template();
        let settings = template.split("\n\n").skip(1).map(|part| &part.lines().last().unwrap()[2..]);
        let text = settings.collect::<Vec<_>>().join("\n").replace("= false", "= true");
        assert_eq!(parse(&options(), &text, Path::new("")).unwrap().len(), options().len());
    }
}
