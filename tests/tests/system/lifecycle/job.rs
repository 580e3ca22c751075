//! A job whose sign-in ends while it writes files, on a mount if the site has mounts, and otherwise through the library
//! with write leases. It must go on after a new login, and each file that it has closed must be stored.
//!
//! It runs beside the steps, in the root volume, so that no step waits for the end.

use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use weft_client::fs::Fs;
use weft_client::{Connector, process_cred};
use weft_tests::{Mount, PATIENCE};

use super::checks::becomes;
use super::person::{DAY_S, claims, sign_in};
use super::site::Site;
use super::steps::{Chooser, Step};
use super::ways::{contents, has_file, write_on_mount};

/// A client looks for a new credential every two seconds.
const SHORT_LIFETIME_S: u32 = 3;
/// How long after a sign-in's end the job expects a refusal. A certificate is valid throughout its last second.
const GRACE_S: i64 = 2;
/// As long as a mutation waits for its write-back, so that one is always waiting.
const PAUSE: Duration = Duration::from_millis(100);
const WRITES_AFTER_LOGIN: usize = 3;

/// A job that is running.
pub(super) struct Job {
    thread: JoinHandle<()>,
    mount: Option<Mount>,
}

struct Worker {
    runtime: Handle,
    admin: Fs,
    credential: PathBuf,
    access: Access,
    dir: String,
    last_number: u64,
    /// The files whose `close` has succeeded.
    closed: Vec<u64>,
}

enum Access {
    Mount(PathBuf),
    Library(Fs),
}

impl Chooser<'_> {
    pub(super) fn end_sign_in(&mut self) -> Option<Step> {
        let dir = format!("/jobs/{}", self.model.next_number());
        let command = format!("weft mkdir -p -m 777 {dir}; : a job writes there while its sign-in ends");
        Some(Step { command, job: Some(dir), ..Step::default() })
    }
}

impl Site {
    /// The job starts with a long sign-in, so that it has write leases, and so that a slow start does not miss the end.
    pub(super) async fn start_job(&mut self, dir: &str) {
        self.finish_job();
        let credential = self.shell.directory.join("job");
        log_in(&self.admin, &credential, DAY_S).await;

        let mount = if self.mounts.is_empty() { None } else { Some(self.cluster.mount_as(Some(&credential))) };
        let access = match &mount {
            Some(mount) => Access::Mount(mount.path.clone()),
            None => {
                let mut connector = Connector::from_env_or(Some(&self.cluster.connect()), Some(&credential)).unwrap();
                connector.options.write_leases = true;
                connector.options.read_leases = true;
                Access::Library(Fs::new(connector.connect().await.unwrap(), process_cred()))
            }
        };

        let worker = Worker {
            runtime: Handle::current(),
            admin: self.admin.clone(),
            credential,
            access,
            dir: dir.into(),
            last_number: 0,
            closed: Vec::new(),
        };
        self.job = Some(Job { thread: std::thread::spawn(move || worker.run()), mount });
    }

    /// Waits for the job, if there is one.
    pub(super) fn finish_job(&mut self) {
        let Some(Job { thread, mount }) = self.job.take() else { return };
        thread.join().expect("the job has failed");
        if let Some(mut mount) = mount {
            mount.unmount();
        }
    }
}

impl Worker {
    fn run(mut self) {
        // A starved client may find a credential only after its end, and then keeps the one that it has.
        let mut lifetime_s = SHORT_LIFETIME_S;
        while !self.is_refused_after(lifetime_s) {
            lifetime_s *= 2;
            assert!(u64::from(lifetime_s) < PATIENCE.as_secs(), "the job still writes after its sign-in has ended");
        }

        self.runtime.block_on(log_in(&self.admin, &self.credential, DAY_S));
        for _ in 0..WRITES_AFTER_LOGIN {
            becomes("the job's write after a new login", &Ok(()), || self.write().map_err(|error| error.to_string()));
        }

        let is_stored = |number| self.runtime.block_on(has_file(&self.admin, &self.path(number), number));
        let lost: Vec<u64> = self.closed.iter().copied().filter(|number| !is_stored(*number)).collect();
        assert!(lost.is_empty(), "a sign-in has ended, and these closed files are not in {}: {lost:?}", self.dir);

        if let Access::Library(fs) = &self.access {
            // It may report the write that was refused.
            let _ = self.runtime.block_on(fs.client().close());
        }
    }

    /// Signs in for a short time, and writes until that has ended. Returns whether a write was refused then.
    fn is_refused_after(&mut self, lifetime_s: u32) -> bool {
        let until = self.runtime.block_on(log_in(&self.admin, &self.credential, lifetime_s));
        while now_s() <= until + GRACE_S {
            if self.write().is_err() && now_s() >= until {
                return true;
            }
            std::thread::sleep(PAUSE);
        }
        false
    }

    fn write(&mut self) -> io::Result<()> {
        self.last_number += 1;
        let path = self.path(self.last_number);
        let text = contents(self.last_number);

        match &self.access {
            Access::Mount(mount) => write_on_mount(&mount.join(&path[1..]), &text)?,
            Access::Library(fs) => self.runtime.block_on(write_in_place(fs, &path, text))?,
        }
        self.closed.push(self.last_number);
        Ok(())
    }

    fn path(&self, number: u64) -> String {
        format!("{}/{number}", self.dir)
    }
}

/// Replaces the credential's file, as `weft login` does. Returns the end of the sign-in, in Unix seconds.
async fn log_in(admin: &Fs, file: &Path, lifetime_s: u32) -> i64 {
    let (_, credential) = sign_in(admin, claims("job", lifetime_s)).await;
    credential.replace(file).unwrap();
    credential.until
}

/// Unlike [`Fs::write`], it may return before the file is durable.
async fn write_in_place(fs: &Fs, path: &str, text: String) -> weft_client::fs::Result<()> {
    let mut file = fs.create(path).await?;
    file.write_at(0, text.into()).await?;
    file.close().await
}

fn now_s() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64
}
