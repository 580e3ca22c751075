//! `weft login --token-file`: exchanges a job's token, and keeps the credential renewed.
//!
//! Commands, mounts and Python all reload their credential file, so one process renews it for all of them.

use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_client::sign_in::CredentialRequest;
use weft_client::{
    Client, ConnectError, ConnectOptions, Connector, Contexts, Credential, CredentialFile, KeyType, Reason,
};
use weft_oidc::jobs::MAX_TOKEN_BYTES;
use weft_oidc::login::{Admission, Gateway};

use crate::failure::{Doing, Failure};
use crate::logins::Login;
use crate::{output, system};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// After failing for this long, a renewer takes its job for finished.
const MAX_OUTAGE: Duration = Duration::from_secs(86_400);

/// Repeats the request for up to `limit` while the gateway, the issuer or the cluster is unavailable.
pub(super) async fn exchange(
    gateway: &Gateway,
    token_file: &Path,
    public_key: &[u8],
    limit: Duration,
) -> Result<Admission, Failure> {
    let deadline = Instant::now() + limit;
    let mut is_noted = false;
    loop {
        let mut token = String::new();
        let read =
            File::open(token_file).and_then(|file| file.take(MAX_TOKEN_BYTES as u64 + 1).read_to_string(&mut token));
        read.doing(format!("read the token {}", token_file.display()))?;

        match gateway.exchange(&token, public_key).await {
            Err(error @ weft_oidc::Error::Unavailable { .. }) if Instant::now() < deadline => {
                if !std::mem::replace(&mut is_noted, true) {
                    output::note(format!("trying again for up to {} s: {error}", limit.as_secs()));
                }
                sleep(POLL_INTERVAL).await;
            }
            answer => return Ok(answer?),
        }
    }
}

/// Fails if `new` would displace the valid login of a context, and either is a job's. Jobs may share a home directory, and
/// the earlier one would go on as another user, or lose its renewal.
pub(super) fn check_unused(contexts: &Contexts, name: &str, new: &Login) -> Result<(), Failure> {
    let Some(path) = contexts.get(name).ok().and_then(|context| context.credential.as_ref()) else { return Ok(()) };
    let Some(former) = Login::of(path) else { return Ok(()) };

    let is_valid = Credential::load(path).is_ok_and(|credential| credential.until > system::now_s());
    let has_other_user = (&former.url, &former.user) != (&new.url, &new.user);
    let has_other_token = former.token_file != new.token_file && former.token_file.iter().all(|file| file.exists());
    let is_for_job = former.token_file.is_some() || new.token_file.is_some();
    if !(is_valid && is_for_job && (has_other_user || has_other_token)) {
        return Ok(());
    }

    Err(Failure::new(format!("context {name} has another login, which may be in use")).hint(format!(
        "give each job its own XDG_CONFIG_HOME, or its own --context with WEFT_CONTEXT; or run `weft logout --context {name}`"
    )))
}

/// Starts the renewer of a context. It logs beside the credential.
pub(super) fn renew_in_background(context: &str, credential: &Path) -> Result<(), Failure> {
    let doing = "start the process that renews the credential";
    let log = File::options().create(true).append(true).open(credential.with_extension("log")).doing(doing)?;

    let mut renewer = Command::new(std::env::current_exe().doing(doing)?);
    renewer.args(["login", "--renew", "--context", context]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    // It must not hold the job's locks, pipes or directory.
    system::keep_descriptors_from_children();
    if Contexts::path().is_some_and(|path| path.is_absolute()) {
        renewer.current_dir("/");
    }

    // The end of a shell's job must not end it.
    renewer.process_group(0).spawn().map(drop).doing(doing)
}

/// Renews a context's credential at half of its life or when it is rejected, until the logout or until its token's file is gone. If another
/// process does so already, a sidecar takes over when that ends.
pub(super) async fn renew(context: &str, is_sidecar: bool) -> Result<(), Failure> {
    let saved = Contexts::load()?.get(context)?.clone();
    let path = saved.credential.unwrap_or_default();
    let doing = format!("lock {}", path.display());
    let lock = File::create(path.with_extension("lock")).doing(&doing)?;
    loop {
        match lock.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) if is_sidecar => sleep(POLL_INTERVAL).await,
            Err(TryLockError::WouldBlock) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error).doing(&doing),
        }
    }

    let probe = Probe { addrs: saved.connect, client: None, due: Instant::now() + PROBE_INTERVAL };
    let mut renewer = Renewer { path, probe, until: 0, due: Instant::now(), renewed: Instant::now() };
    while renewer.step().await? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Notices that the cluster has dropped the credential's CA, or was restored from a copy that does not know it.
struct Probe {
    addrs: Vec<String>,
    client: Option<Client>,
    due: Instant,
}

impl Probe {
    /// An outage is no rejection: a new credential would not end it.
    async fn is_rejected(&mut self, credential: &Path) -> bool {
        if Instant::now() < self.due {
            return false;
        }
        let reason = timeout(PROBE_TIMEOUT, self.refusal(credential)).await;
        self.due = Instant::now() + PROBE_INTERVAL;
        reason == Ok(Some(Reason::CredentialUnknown))
    }

    /// The client is kept only while it is served, so the next one has the present credential.
    async fn refusal(&mut self, credential: &Path) -> Option<Reason> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let options = ConnectOptions::new(self.addrs.iter().cloned());
                match Connector::new(options, Some(CredentialFile::load(credential).ok()?.reloading())).connect().await
                {
                    Ok(client) => client,
                    Err(ConnectError::Rejected { source, .. }) => return Some(source.reason()),
                    // A restored cluster has another CA.
                    Err(ConnectError::Unreachable { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
                        return Some(Reason::CredentialUnknown);
                    }
                    Err(_) => return None,
                }
            }
        };

        let reason = client.whoami().await.err().map(|error| error.reason());
        self.client = reason.is_none().then_some(client);
        reason
    }
}

struct Renewer {
    path: PathBuf,
    probe: Probe,
    /// The expiry of the credential that was last seen. A further login changes it.
    until: i64,
    due: Instant,
    renewed: Instant,
}

impl Renewer {
    /// Returns whether to go on.
    async fn step(&mut self) -> Result<bool, Failure> {
        let Some(login) = Login::of(&self.path) else { return Ok(false) };
        let Some(token_file) = &login.token_file else { return Ok(false) };

        let until = Credential::load(&self.path).map_or(self.until, |credential| credential.until);
        let left = Duration::from_secs((until - system::now_s()).max(0).unsigned_abs());
        if std::mem::replace(&mut self.until, until) != until {
            self.renewed = Instant::now();
            self.due = self.renewed + left / 2;
        }
        // The timer stands still while the machine is suspended.
        let is_overdue = left.is_zero() && self.due > Instant::now() + RETRY_DELAY;
        if Instant::now() < self.due && !is_overdue && !self.probe.is_rejected(&self.path).await {
            return Ok(true);
        }

        self.due = Instant::now() + (left / 4).clamp(POLL_INTERVAL, RETRY_DELAY);
        if let Err(failure) = self.renew(&login, token_file).await {
            let is_gone = token_file.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
            if left.is_zero() && (is_gone || self.renewed.elapsed() > MAX_OUTAGE) {
                return Err(failure);
            }
            output::warning(&failure);
        }
        Ok(true)
    }

    async fn renew(&self, login: &Login, token_file: &Path) -> Result<(), Failure> {
        let gateway = Gateway::new(weft_oidc::parse_url(&login.url)?, login.ca_cert.as_deref())?;
        let key_type = if login.is_p256 { KeyType::P256 } else { KeyType::Ed25519 };
        let request = CredentialRequest::new(key_type).doing("generate a key")?;
        let admission = exchange(&gateway, token_file, request.public_key(), Duration::ZERO).await?;

        // A logout or another login may have come meanwhile, and holds the same lock.
        let credential = request.complete(admission.certificate);
        Contexts::update(|_| match Login::of(&self.path).is_some_and(|now| now.token_file == login.token_file) {
            true => credential.replace(&self.path).map_err(|error| Failure::new(error.to_string())),
            false => Ok(()),
        })
    }
}
