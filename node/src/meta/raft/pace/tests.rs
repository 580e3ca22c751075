use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use openraft::vote::RaftLeaderId;
use proptest::prelude::*;
use weft_core::ids::{Incarnation, NodeId};

use super::*;
use crate::meta::raft::types::{Entry, EntryPayload, LeaderId, Vote};

fn replica(node: u32) -> ReplicaId {
    ReplicaId { node: NodeId(node), incarnation: Incarnation(1) }
}

fn voters(nodes: impl IntoIterator<Item = u32>) -> BTreeSet<ReplicaId> {
    nodes.into_iter().map(replica).collect()
}

fn needed(followers: &Followers, nodes: impl IntoIterator<Item = u32>) -> Vec<u32> {
    nodes.into_iter().filter(|node| followers.needs(replica(*node))).collect()
}

#[test]
fn only_a_quorum_of_followers_is_needed() {
    let mut followers = Followers::default();
    assert_eq!(needed(&followers, 2..=4), [2, 3, 4], "the membership is unknown");
    followers.note_members(replica(1), &[voters(1..=3)]);
    assert_eq!(needed(&followers, 2..=4), [2], "4 is a learner");
    followers.note_members(replica(1), &[voters(1..=5)]);
    assert_eq!(needed(&followers, 2..=6), [2, 3]);
    followers.note_members(replica(1), &[voters(2..=4)]);
    assert_eq!(needed(&followers, 2..=4), [2, 3], "the leader is not a voter");
    followers.note_members(replica(1), &[voters(1..=3), voters(1..=4)]);
    assert_eq!(needed(&followers, 2..=4), [2, 3, 4], "joint consensus");
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_follower_is_replaced() {
    let mut followers = Followers::default();
    let now = Instant::now();
    followers.note_members(replica(1), &[voters(1..=3)]);
    followers.outstanding.insert(replica(3), now);
    followers.rotate_if_unresponsive(now + REPLY_TIMEOUT);
    assert_eq!(needed(&followers, 2..=3), [2], "3 is not needed");
    followers.outstanding.insert(replica(2), now + REPLY_TIMEOUT);
    followers.rotate_if_unresponsive(now + REPLY_TIMEOUT);
    assert_eq!(needed(&followers, 2..=3), [2], "2 was just asked");
    followers.rotate_if_unresponsive(now + REPLY_TIMEOUT * 2);
    assert_eq!(needed(&followers, 2..=3), [3]);
    followers.rotate(0);
    assert_eq!(needed(&followers, 2..=3), [3], "a stale rotation is ignored");
}

fn id(index: u64) -> LogId {
    LogId::new(LeaderId::new(1, replica(1)), index)
}

/// A model of a growing log, and of how openraft builds requests from it.
#[derive(Default)]
struct Log {
    last: u64,
    committed: u64,
    sent: u64,
    commit_sent: u64,
    ended: bool,
    waker: Option<Waker>,
}

impl Log {
    fn grow(log: &Mutex<Log>, change: impl FnOnce(&mut Log)) {
        let mut log = log.lock();
        change(&mut log);
        log.waker.take().into_iter().for_each(Waker::wake);
    }
}

struct Requests(Arc<Mutex<Log>>);

impl Stream for Requests {
    type Item = Request;
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        let mut log = self.0.lock();
        if log.sent == log.last && log.commit_sent == log.committed {
            log.waker = Some(cx.waker().clone());
            return if log.ended { Poll::Ready(None) } else { Poll::Pending };
        }
        let entries = (log.sent + 1..=log.last).map(|index| Entry { log_id: id(index), payload: EntryPayload::Blank });
        let request = Request {
            vote: Vote { leader_id: LeaderId::new(1, replica(1)), committed: true },
            prev_log_id: Some(id(log.sent)),
            entries: entries.collect(),
            leader_commit: Some(id(log.committed)),
        };
        log.sent = log.last;
        log.commit_sent = log.committed;
        Poll::Ready(Some(request))
    }
}

/// A received message: arrival time, last index, number of entries, commit index.
type Got = (Duration, u64, usize, u64);

/// Replays steps of (delay, entries added, whether to commit everything) to a follower.
async fn play(follower: u32, steps: Vec<(Duration, u64, bool)>) -> Vec<Got> {
    let pace = Pacer::new(replica(1));
    pace.followers.lock().note_members(replica(1), &[voters(1..=3)]);
    let log = Arc::new(Mutex::new(Log::default()));
    let start = Instant::now();
    let grower = log.clone();
    let growing = async move {
        for (after, entries, committed) in steps {
            tokio::time::sleep(after).await;
            Log::grow(&grower, |log| {
                log.last += entries;
                if committed {
                    log.committed = log.last;
                }
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        Log::grow(&grower, |log| log.ended = true);
    };
    let got = feed(Requests(log), replica(follower), pace).map(|request| {
        let first = request.prev_log_id.map_or(0, |id| id.index);
        let last = request.entries.last().map_or(first, |entry| entry.log_id.index);
        assert_eq!(last - first, request.entries.len() as u64);
        (start.elapsed(), last, request.entries.len(), request.leader_commit.map_or(0, |id| id.index))
    });
    tokio::join!(got.collect(), growing).0
}

const MS: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn needed_followers_get_each_entry_and_the_others_get_batches() {
    let steps = || (0..100).flat_map(|_| [(MS, 1, false), (MS, 0, true)]).collect();
    let prompt = play(2, steps()).await;
    let with_entries = prompt.iter().filter(|(_, _, entries, _)| *entries > 0);
    assert_eq!(with_entries.count(), 100);
    assert!(prompt.len() <= 101, "{} messages", prompt.len());
    let news: BTreeSet<u64> = prompt.iter().map(|(.., commit)| *commit).collect();
    assert!(news.len() <= 22, "{} commit index updates in 200 ms", news.len());
    let other = play(3, steps()).await;
    assert!(other.len() <= 22, "{} messages in 200 ms", other.len());
    assert_eq!((prompt.last().unwrap().1, prompt.last().unwrap().3), (100, 100));
    assert_eq!((other.last().unwrap().1, other.last().unwrap().3), (100, 100));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// For any schedule, every entry arrives promptly, and so does the final commit index.
    #[test]
    fn entries_and_commits_have_bounded_delay(
        follower in 2u32..=4,
        steps in prop::collection::vec((0u64..30, 0u64..100, any::<bool>()), 1..40),
    ) {
        let mut steps: Vec<_> = steps.into_iter().map(|(ms, entries, commit)| (MS * ms as u32, entries, commit)).collect();
        steps.push((MS, 1, true));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let got = runtime.block_on(play(follower, steps.clone()));
        let mut at = Duration::ZERO;
        let mut last = 0;
        // Timers have a resolution of one millisecond.
        let late = if follower == 2 { MS } else { BATCH_INTERVAL + MS };
        for (after, entries, _) in steps {
            at += after;
            last += entries;
            let arrived = got.iter().find(|(_, upto, ..)| *upto >= last);
            prop_assert!(last == 0 || arrived.is_some_and(|(when, ..)| *when <= at + late), "{last} at {at:?}: {got:?}");
        }
        let commit_sent = got.iter().find(|(.., upto)| *upto == last);
        prop_assert!(commit_sent.is_some_and(|(when, ..)| *when <= at + BATCH_INTERVAL + COMMIT_INTERVAL + MS * 2), "{last} at {at:?}: {got:?}");
        prop_assert!(got.is_sorted_by_key(|(.., commit)| *commit), "the commit index is monotonic: {got:?}");
    }
}
