//! The command lines that mount(8) and umount(8) give their helpers, for `mount -t fuse.weft`, fstab and systemd.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{CommandFactory, Parser};
use weft_fuse::MountFlags;

use super::Cli;

/// What a process was started to do.
#[derive(Debug)]
pub(crate) enum Invocation {
    /// An ordinary command line.
    Command(Vec<OsString>),
    /// `mount.fuse.weft SOURCE DIR -o OPTIONS`, or the same arguments to `weft` from `mount.fuse3`.
    Mount(MountRequest),
    /// `umount.fuse.weft DIR`.
    Unmount(UnmountRequest),
}

impl Invocation {
    /// The equivalent command line of `weft`. The unmount helper has none.
    pub(crate) fn command_line(self) -> Vec<OsString> {
        match self {
            Invocation::Command(command_line) | Invocation::Mount(MountRequest { command_line, .. }) => command_line,
            Invocation::Unmount(_) => Vec::new(),
        }
    }
}

/// A request of mount(8).
#[derive(Debug)]
pub(crate) struct MountRequest {
    pub(crate) dir: PathBuf,
    /// The `weft mount` command that makes this mount.
    pub(crate) command_line: Vec<OsString>,
    /// The new flags, if an existing mount is to change.
    pub(crate) remount: Option<MountFlags>,
    /// Only check the arguments.
    pub(crate) fake: bool,
    pub(crate) namespace: Option<PathBuf>,
    /// Warnings about options that have no effect.
    pub(crate) notes: Vec<String>,
}

/// The arguments that `umount` gives a helper.
#[derive(Debug, Parser)]
#[command(name = "umount.fuse.weft", about = "Unmount helper: makes all data durable first", long_about = None)]
pub(crate) struct UnmountRequest {
    /// The mount point
    pub(crate) dir: PathBuf,
    /// Detach at once, without waiting for the data
    #[arg(short)]
    pub(crate) lazy: bool,
    /// Abort pending calls, without waiting for the data
    #[arg(short)]
    pub(crate) force: bool,
    /// If the mount is in use, make it read-only
    #[arg(short)]
    pub(crate) read_only: bool,
    /// Unmount in this mount namespace
    #[arg(short = 'N', value_name = "FILE")]
    pub(crate) namespace: Option<PathBuf>,
    #[arg(short, hide = true)]
    pub(crate) no_mtab: bool,
    #[arg(short, hide = true)]
    pub(crate) verbose: bool,
    #[arg(short = 't', hide = true)]
    kind: Option<String>,
}

/// The arguments that `mount` gives a helper.
#[derive(Parser)]
#[command(name = "mount.fuse.weft", about = "Mount helper; see `weft mount --help`")]
struct Helper {
    /// Nodes of the cluster: HOST:PORT,..
    source: String,
    /// The mount point
    dir: PathBuf,
    #[arg(short = 'o', value_delimiter = ',')]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Check the arguments, and mount nothing
    #[arg(short)]
    fake: bool,
    /// Mount in this mount namespace
    #[arg(short = 'N', value_name = "FILE")]
    namespace: Option<PathBuf>,
    #[arg(short = 'n', hide = true)]
    no_mtab: bool,
    #[arg(short, hide = true)]
    verbose: bool,
    #[arg(short = 't', hide = true)]
    kind: Option<String>,
}

const KNOWN: &str = "the generic options of mount(8), allow_other, volume=, subdir=, credential=, \
                     credential_group_readable, durability=, timeout=, cache_dir=, cache_size= and log=";
/// Options for `mount` itself, those that state a default, and those that a remount copies from the mount table.
/// `mount.fuse3` always adds `dev` and `suid`, which are not honoured.
const IGNORED: &str = "_netdev auto noauto nofail defaults comment helper uhelper user nouser users nousers owner \
                       noowner group nogroup dev nodev suid nosuid silent loud iversion noiversion lazytime nolazytime \
                       nomand norelatime nostrictatime default_permissions user_id group_id seclabel";

/// The options of a mount. Of two that conflict, the later one wins.
#[derive(Default)]
struct Options<'a> {
    flags: MountFlags,
    remount: bool,
    allow_other: bool,
    dirsync: bool,
    /// Weft's own options, by name.
    settings: BTreeMap<&'a str, Option<&'a str>>,
    notes: Vec<String>,
}

impl<'a> Options<'a> {
    /// Returns whether the option is known.
    fn add(&mut self, option: &'a str) -> bool {
        let (name, value) = option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
        match (name, value) {
            ("ro" | "rw", None) => self.flags.read_only = name == "ro",
            ("noexec" | "exec", None) => self.flags.no_exec = name == "noexec",
            ("noatime" | "atime", None) => self.flags.no_atime = name == "noatime",
            ("nodiratime" | "diratime", None) => self.flags.no_dir_atime = name == "nodiratime",
            ("nosymfollow" | "symfollow", None) => self.flags.no_symfollow = name == "nosymfollow",
            ("sync" | "async", None) => self.flags.sync = name == "sync",
            // As in the kernel, it does not override `noatime`: a remount lists the old flag beside the new one.
            ("relatime" | "", None) => {}
            ("strictatime", None) => {
                self.flags.no_atime = false;
                self.notes.push("strictatime is not supported: access times follow relatime".into());
            }
            ("mand", None) => self.notes.push("mand is not supported: locks are advisory".into()),
            ("dirsync", None) => self.dirsync = true,
            ("remount", None) => self.remount = true,
            ("allow_other", None) => self.allow_other = true,
            ("credential_group_readable", None)
            | ("volume" | "subdir" | "credential" | "durability" | "timeout", Some(_))
            | ("log" | "cache_dir" | "cache_size", Some(_)) => {
                self.settings.insert(name, value);
            }
            _ => return IGNORED.split(' ').any(|known| known == name) || name.to_lowercase().starts_with("x-"),
        }
        true
    }

    /// The flags of `weft mount`.
    fn arguments(&self) -> Vec<String> {
        let switches = [
            (self.flags.read_only, "--read-only"),
            (self.flags.no_exec, "--noexec"),
            (self.flags.no_atime, "--noatime"),
            (self.flags.no_dir_atime, "--nodiratime"),
            (self.flags.no_symfollow, "--nosymfollow"),
            (self.flags.sync, "--sync"),
            (self.allow_other, "--allow-other"),
        ];
        let mut arguments: Vec<String> =
            switches.iter().filter(|(on, _)| *on).map(|(_, flag)| (*flag).into()).collect();

        for (name, value) in &self.settings {
            let value = value.map(|value| format!("={value}")).unwrap_or_default();
            arguments.push(format!("--{}{value}", name.replace('_', "-")));
        }
        arguments
    }
}

/// Recognises a helper's command line, and leaves any other as it is.
pub(crate) fn translate(args: Vec<OsString>) -> Result<Invocation, clap::Error> {
    let runs_as = |name| args.first().is_some_and(|program| Path::new(program).ends_with(name));
    if runs_as("umount.fuse.weft") {
        return UnmountRequest::try_parse_from(&args).map(Invocation::Unmount);
    }

    let first = args.get(1).and_then(|first| first.to_str()).filter(|first| !first.starts_with('-'));
    let looks_like_helper = args.iter().any(|arg| arg == "-o")
        && first.is_some_and(|first| Cli::command().find_subcommand(first).is_none());
    if !looks_like_helper && !runs_as("mount.fuse.weft") {
        return Ok(Invocation::Command(args));
    }
    mount_request(Helper::try_parse_from(&args)?).map(Invocation::Mount)
}

fn mount_request(helper: Helper) -> Result<MountRequest, clap::Error> {
    let mut options = Options::default();
    for option in &helper.options {
        if !options.add(option) && !helper.sloppy {
            let why = format!("unknown mount option `{option}`; weft takes {KNOWN}");
            return Err(Helper::command().error(clap::error::ErrorKind::InvalidValue, why));
        }
    }

    if options.dirsync {
        options.settings.insert("durability", Some("strict"));
    }

    // `mount` repeats the options of fstab in a remount, so they cannot be an error.
    if options.remount && !options.settings.is_empty() {
        let names: Vec<&str> = options.settings.keys().copied().collect();
        options.notes.push(format!("a remount does not change these options: {}", names.join(", ")));
    }

    let mut command_line: Vec<OsString> = vec!["weft".into(), "mount".into(), "--background".into()];
    command_line.push(format!("--connect={}", helper.source).into());
    command_line.push(format!("--source-name={}", helper.source).into());
    command_line.extend(options.arguments().into_iter().map(OsString::from));
    command_line.extend(["--".into(), helper.dir.clone().into()]);

    Ok(MountRequest {
        dir: helper.dir,
        command_line,
        remount: options.remount.then_some(options.flags),
        fake: helper.fake,
        namespace: helper.namespace,
        notes: options.notes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Command, Durability, MountArgs};

    fn invoke(line: &str) -> Result<Invocation, clap::Error> {
        translate(line.split(' ').map(OsString::from).collect())
    }

    fn run(line: &str) -> Result<Vec<OsString>, clap::Error> {
        invoke(line).map(Invocation::command_line)
    }

    fn request(arguments: &str) -> MountRequest {
        let invoked = invoke(&format!("/sbin/mount.fuse.weft a /mnt {arguments}")).unwrap();
        let Invocation::Mount(request) = invoked else { panic!("{invoked:?}") };
        request
    }

    fn mount_args(options: &str) -> MountArgs {
        let cli = Cli::from_args(request(&format!("-o {options}")).command_line).unwrap();
        let Command::Mount(mount) = cli.command else { panic!("mount") };
        mount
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

    #[test]
    fn generic_options_apply_and_the_later_of_two_wins() {
        let switches = |m: MountArgs| [m.read_only, m.noexec, m.noatime, m.nodiratime, m.nosymfollow, m.sync];
        let on = "ro,noexec,noatime,nodiratime,nosymfollow,sync";
        assert_eq!(switches(mount_args(&format!("{on},relatime"))), [true; 6]);
        assert_eq!(switches(mount_args(&format!("{on},rw,exec,atime,diratime,symfollow,async"))), [false; 6]);

        assert_eq!(mount_args("volume=a,volume=b").volume, "b");
        assert_eq!(mount_args("dirsync,durability=relaxed").durability, Durability::Strict);

        assert!(request("-o lazytime,,user=anna,owner,silent,iversion,X-mount.mkdir").notes.is_empty());
        assert_eq!(request("-o strictatime,mand").notes.len(), 2);
    }

    #[test]
    fn the_flags_of_mount_and_umount_are_understood() {
        let fake = request("-s -f -n -v -o rw -N /proc/1/fd/4 -t fuse.weft");
        assert!(fake.fake && fake.remount.is_none());
        assert_eq!(fake.namespace, Some("/proc/1/fd/4".into()));

        let remount =
            request("-o ro,nosuid,nodev,relatime,remount,user_id=0,group_id=0,default_permissions,allow_other");
        assert!(remount.remount.unwrap().read_only && remount.notes.is_empty());
        assert!(request("-o remount,volume=team").notes[0].ends_with("options: volume"));

        let invoked = invoke("/sbin/umount.fuse.weft /mnt -n -l -f -v -r -t fuse.weft -N /proc/1/fd/4").unwrap();
        assert!(matches!(
            invoked,
            Invocation::Unmount(UnmountRequest { lazy: true, force: true, read_only: true, .. })
        ));
    }
}
