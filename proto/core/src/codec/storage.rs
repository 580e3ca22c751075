//! Encoding of locators, tiers, lazy mirrors, and the requests about them.

use super::wire::{code_enum, code_new, code_struct};
use crate::mirror::lazy::{KeptPath, Report, Reported};
use crate::storage::locator::{Located, Location, Locator, LocatorStep};
use crate::storage::losses::Loss;
use crate::storage::unneeded::Unneeded;
use crate::storage::{
    Checked, Directory, FailedAttempt, Fault, Invitation, LazyMirror, LazyStatus, StorageAsk, StorageCommand,
    StorageReply, StorageUsage, Subscription, SubscriptionStatus, Tier, TierId, TierRule,
};

code_new!(TierId);
code_struct!(Tier { id, name, url, key_file, sealed, may_ask_metadata, cache_bytes, is_deleted });
code_struct!(Loss { space, tier, chunks });
code_struct!(TierRule { space, tier, after_s, serial });
code_struct!(LazyMirror { volume, site, source, subscribed, terms, cache_bytes, kept, serial, has_arrived });
code_struct!(Subscription { site, terms, cache_bytes, takes_policies, serial });
code_struct!(Invitation { id, hash, until, volumes, name, used_by });
code_struct!(Directory { version, tiers, rules, lazy_mirrors, subscriptions, sites_directory, invitations });
code_enum!(StorageCommand {
    1 => PutTier(tier),
    2 => DeleteTier { tier },
    3 => SetRule { volume, tier, after_s },
    4 => ClearRule { volume },
    5 => CreateLazy { name, replication, token, mirror },
    6 => Keep { volume, add, remove },
    7 => SetCache { volume, bytes },
    8 => Arrived { volume },
    9 => Subscribe(subscription),
    10 => Unsubscribe { site },
    11 => SetSitesDirectory { name },
    12 => Invite(invitation),
    13 => Redeem { id, hash, peer },
    14 => Replace { old, new },
    15 => ReplaceSite { old, new },
    16 => Diverged { volume },
    17 => Detach { volume, successor },
});

code_enum!(Location { 1 => Object { tier, copy, digest }, 2 => Source { volume } });
code_struct!(Locator { location, since, has_replicas });
code_enum!(LocatorStep {
    1 => Add { chunks },
    2 => ReplicasDeleted { chunks },
    3 => Remove { chunks },
    4 => Announce { tier, uploads },
    5 => Stamp { copies },
    6 => Forget { copies },
});
code_struct!(Unneeded { tier, chunk, is_upload, since });

code_struct!(KeptPath { path, target });
code_struct!(Report { token, lag_s, kept, trouble });
code_struct!(Reported { heard, report });

code_struct!(Located { locator, len, is_freed });
code_struct!(LazyStatus { mirror, kept_serial, kept, left_bytes, exchanged_serial, stall, note });
code_struct!(SubscriptionStatus { site, serial, heard, trouble });
code_struct!(StorageUsage { rule, tier, local_bytes, external_bytes, left_bytes, trouble });
code_struct!(FailedAttempt { cause, age_ms });
code_enum!(Fault { 1 => Missing, 2 => Damaged, 3 => Archived });
code_struct!(Checked { chunks, bytes, faults, next });
code_enum!(StorageAsk {
    1 => Directory,
    2 => Change(command),
    3 => Probe { tier, is_new },
    4 => Locate { space, chunk },
    5 => Usage { volume },
    6 => Uses { tier },
    7 => Check { space, after, is_deep },
    8 => Fetch { space, chunk },
    9 => Lazy { volume },
    10 => Fleet { volume },
    11 => Subscriptions,
    12 => Enrol { site, id, secret },
    13 => Catalog { slot, after },
    14 => Dependents { slot, after },
    15 => Retention,
    16 => WasRemoved { volume },
    17 => FormerName { site },
    18 => LossMarks { volume },
    19 => Suspect { space, chunk, is_object },
    20 => Whole { space },
    40 => RetryMirror { volume },
    41 => RetrySubscription { site },
});
code_enum!(StorageReply {
    1 => Done,
    2 => Directory(directory),
    3 => Located(located),
    4 => Usage(usage),
    5 => Spaces(spaces),
    6 => Checked(checked),
    7 => Data(data),
    8 => Lazy(status),
    9 => Fleet(reports),
    10 => Subscriptions(statuses),
    11 => Enrolled(name),
    12 => Catalog(entries),
    13 => Dependents(dependents),
    14 => Retention(seconds),
    15 => FormerName(name),
    16 => LossMarks(marks),
    40 => Failing(attempt),
});
