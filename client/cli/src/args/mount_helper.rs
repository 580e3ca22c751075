//! The mount helper form, `weft SOURCE DIR -o OPTIONS`, used by `mount -t fuse.weft`, fstab and systemd.

use std::ffi::OsString;
use std::path::Path;

use clap::{CommandFactory, Parser};

use super::Cli;

/// The arguments that `mount` gives a helper.
#[derive(Parser)]
#[command(name = "mount.fuse.weft", about = "Mount helper; see `weft mount --help`")]
struct Helper {
    /// Nodes of the cluster: HOST:PORT,..
    source: String,
    /// The mount point
    dir: OsString,
    #[arg(short = 'o', value_delimiter = ',')]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    #[arg(short = 'n', hide = true)]
    no_mtab: bool,
    #[arg(short, hide = true)]
    verbose: bool,
    #[arg(short = 't', hide = true)]
    kind: Option<String>,
}

const KNOWN: &str = "ro, noatime, noexec, allow_other, volume=, subdir=, credential=, credential_group_readable, durability=, \
                     timeout=, cache_dir=, cache_size= and log=";
/// Options for `mount` itself, and those that state a default. `mount.fuse3` always adds `dev` and `suid`, which are not
/// honoured.
const IGNORED: &[&str] = &[
    "",
    "_netdev",
    "async",
    "atime",
    "auto",
    "default_permissions",
    "defaults",
    "dev",
    "exec",
    "noauto",
    "nodev",
    "nofail",
    "nosuid",
    "nouser",
    "relatime",
    "rw",
    "suid",
    "user",
    "users",
];

/// Rewrites a helper's command line as one of `weft mount`, and leaves any other as it is.
pub(crate) fn translate(args: Vec<OsString>) -> Result<Vec<OsString>, clap::Error> {
    let first = args.get(1).and_then(|first| first.to_str()).filter(|first| !first.starts_with('-'));
    let looks_like_helper = args.iter().any(|arg| arg == "-o")
        && first.is_some_and(|first| Cli::command().find_subcommand(first).is_none());
    if !looks_like_helper && !args.first().is_some_and(|program| Path::new(program).ends_with("mount.fuse.weft")) {
        return Ok(args);
    }
    let helper = Helper::try_parse_from(&args)?;
    let mut flags = vec![format!("--connect={}", helper.source), format!("--source-name={}", helper.source)];
    for option in &helper.options {
        let flag = match option.split_once('=').map_or((&option[..], false), |(name, _)| (name, true)) {
            ("ro", false) => "--read-only".to_string(),
            ("noatime" | "noexec" | "allow_other" | "credential_group_readable", false) => {
                format!("--{}", option.replace('_', "-"))
            }
            ("volume" | "subdir" | "credential" | "durability" | "timeout" | "log", true) => format!("--{option}"),
            ("cache_dir" | "cache_size", true) => format!("--{}", option.replacen('_', "-", 1)),
            (name, _) if IGNORED.contains(&name) || name == "comment" || name.starts_with("x-") || helper.sloppy => {
                continue;
            }
            _ => {
                let why = format!("unknown mount option `{option}`; weft takes {KNOWN}");
                return Err(Helper::command().error(clap::error::ErrorKind::InvalidValue, why));
            }
        };
        if !flags.contains(&flag) {
            flags.push(flag);
        }
    }
    let command = ["weft", "mount", "--background"].map(String::from).into_iter().chain(flags).chain(["--".into()]);
    Ok(command.map(OsString::from).chain([helper.dir]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;

    fn run(line: &str) -> Result<Vec<OsString>, clap::Error> {
        translate(line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn an_fstab_line_becomes_a_background_mount() {
        let args =
            run("weft a,b:2 /mnt/x -n -o ro,_netdev,x-systemd.automount,volume=team,subdir=/m,credential=/c,dev,suid");
        let cli = Cli::from_args(args.unwrap()).unwrap();
        assert_eq!(cli.connect.connect, ["a:7400", "b:2"]);
        assert_eq!(cli.connect.credential, Some("/c".into()));
        let Command::Mount(mount) = cli.command else { panic!("mount") };
        assert!(mount.background && mount.read_only && !mount.noatime);
        assert_eq!((mount.path, &mount.volume[..], mount.subdir), ("/mnt/x".into(), "team", Some("/m".into())));
    }

    #[test]
    fn unknown_options_are_rejected_and_commands_pass_through() {
        assert!(run("weft a /mnt -o volme=x").unwrap_err().to_string().contains("`volme=x`"));
        assert!(run("weft a /mnt -s -o volme=x").is_ok());
        // A host may have the name of a command.
        assert!(run("/sbin/mount.fuse.weft node /mnt -o rw").unwrap().contains(&"--connect=node".into()));
        for line in ["weft", "weft ls -o", "weft --connect a put -- -o /", "weft mispelt /"] {
            assert_eq!(run(line).unwrap().join(" ".as_ref()), line);
        }
    }
}
