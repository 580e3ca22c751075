//! Each user's limit on the bodies that are held whole, so that a slow sender delays only its own user's requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

/// The largest body, and a third of the memory.
const USER_BYTES: usize = 32 << 20;

/// The users who have such a body in flight.
static USERS: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::const_new(BTreeMap::new());

/// Waits until the user may hold a body of `len` bytes. The caller holds no shared memory yet, so others never wait
/// for this queue.
pub(crate) async fn acquire(user: &str, len: usize) -> OwnedSemaphorePermit {
    let mut users = USERS.lock().await;
    users.retain(|_, allowance| allowance.strong_count() > 0);
    let allowance = users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(USER_BYTES)));
    users.insert(user.into(), Arc::downgrade(&allowance));
    drop(users);

    allowance.acquire_many_owned(len.min(USER_BYTES) as u32).await.expect("it is never closed")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_user_waits_only_for_its_own_bodies() {
        let slow = acquire("ada", USER_BYTES).await;
        let mut next = Box::pin(acquire("ada", 1));
        assert!(next.as_mut().now_or_never().is_none());
        assert!(acquire("ben", USER_BYTES).now_or_never().is_some());

        drop(slow);
        assert!(next.now_or_never().is_some());
    }
}
