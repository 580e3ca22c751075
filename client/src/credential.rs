//! A credential that is kept in a file: what is put there in its place is taken up while the client runs, so that mounts
//! live on when users get new credentials.
#![allow(clippy::disallowed_methods, reason = "only a real client has its credential in a file")]

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::site::trust::expires_soon;
use weft_proto::trust::{Credential, CredentialError, Distrust, Name, SecureDial, Trust, UserName};

use crate::parts::{ClientParts, Clock, SystemClock};

/// How often the file is looked at.
const LOOK: Duration = Duration::from_secs(2);
/// How often it is said that a credential expires.
const TELL: Duration = Duration::from_secs(86_400);
const DAY_S: i64 = 86_400;

/// Reads a credential file.
pub type LoadCredential = fn(&Path) -> Result<Credential, CredentialError>;

impl ClientParts {
    /// As [`ClientParts::with_credential`], with a credential that was read from a file: when a later one of the same user
    /// lies there, that is shown from then on. Must be called in a tokio runtime, where the file is looked at every two
    /// seconds for as long as the parts are used.
    ///
    /// # Errors
    /// The credential is not good now.
    pub fn following(credential: &Credential, file: &Path) -> Result<ClientParts, Distrust> {
        ClientParts::following_with(credential, file, Credential::load)
    }

    /// As [`ClientParts::following`], with another way to read the file, such as [`Credential::load_group_readable`].
    ///
    /// # Errors
    /// The credential is not good now.
    pub fn following_with(credential: &Credential, file: &Path, load: LoadCredential) -> Result<ClientParts, Distrust> {
        let (parts, dial, trust) = ClientParts::secure(credential)?;
        tokio::spawn(follow(Arc::downgrade(&dial), trust, credential.clone(), file.to_path_buf(), load));
        Ok(parts)
    }
}

async fn follow(used: Weak<SecureDial>, trust: Trust, mut held: Credential, file: PathBuf, load: LoadCredential) {
    let (mut seen, mut told) = (None, None::<Instant>);
    while used.strong_count() > 0 {
        let now = SystemClock.now().secs;
        if expires_soon(held.until, now) && told.is_none_or(|told| told.elapsed() >= TELL) {
            told = Some(Instant::now());
            let (file, days) = (file.display(), (held.until - now).div_euclid(DAY_S));
            tracing::warn!(%file, days, "this credential expires soon: ask for a new one (weft user renew)");
        }
        match look(file.clone(), seen, load).await {
            Ok(None) => {}
            Ok(Some((mark, read))) => {
                seen = Some(mark);
                match read.map_err(|error| error.to_string()).and_then(|read| take(&trust, &held, read)) {
                    Ok(None) => {}
                    Ok(Some(new)) => {
                        tracing::info!(file = %file.display(), until = new.until, "a new credential is in use");
                        (held, told) = (new, None);
                    }
                    Err(why) => tracing::warn!(file = %file.display(), why, "the credential there is not taken up"),
                }
            }
            // It may be about to be replaced.
            Err(error) => tracing::debug!(file = %file.display(), %error, "look at the credential"),
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// What tells one state of a file from another.
type Mark = (u64, i64, i64, u64);

fn mark(of: &Metadata) -> Mark {
    (of.ino(), of.mtime(), of.mtime_nsec(), of.len())
}

/// Reads the file if it is another than before. On a thread of its own: the file may lie on a disk that hangs.
async fn look(
    file: PathBuf,
    seen: Option<Mark>,
    load: LoadCredential,
) -> io::Result<Option<(Mark, Result<Credential, CredentialError>)>> {
    let looked = tokio::task::spawn_blocking(move || {
        let now = mark(&std::fs::metadata(&file)?);
        Ok((seen != Some(now)).then(|| (now, load(&file))))
    });
    looked.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Shows another credential from now on, if it is one of the same user: sessions and open files are that user's.
fn take(trust: &Trust, held: &Credential, read: Credential) -> Result<Option<Credential>, String> {
    if read.held.certificate == held.held.certificate {
        return Ok(None);
    }
    let user = |trust: &Trust| match trust.own().as_deref() {
        Some(Name::User(UserName { site, principal })) => Some((*site, principal.id)),
        _ => None,
    };
    let new = Trust::new(&read.held, Arc::new(|| SystemClock.now().secs.max(0).unsigned_abs()));
    if user(&new.map_err(|why| why.to_string())?) != user(trust) {
        return Err("it is another user's: start again to be that user".into());
    }
    trust.replace(&read.held).map_err(|why| why.to_string())?;
    Ok(Some(read))
}
