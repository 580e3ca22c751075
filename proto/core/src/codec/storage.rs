//! Encoding of locators, tiers, and the requests about them.

use super::wire::{code_enum, code_new, code_struct};
use crate::storage::locator::{Located, Location, Locator, LocatorStep};
use crate::storage::{
    Checked, Directory, Fault, StorageAsk, StorageCommand, StorageReply, StorageUsage, Tier, TierId, TierRule,
};

code_new!(TierId);
code_struct!(Tier { id, name, url, key_file, sealed, may_ask_metadata, cache_bytes, is_deleted });
code_struct!(TierRule { space, tier, after_s, serial });
code_struct!(Directory { version, tiers, rules });
code_enum!(StorageCommand {
    1 => PutTier(tier),
    2 => DeleteTier { tier },
    3 => SetRule { volume, tier, after_s },
    4 => ClearRule { volume },
});

code_enum!(Location { 1 => Object { tier, copy, digest } });
code_struct!(Locator { location, since, has_replicas });
code_enum!(LocatorStep {
    1 => Add { chunks },
    2 => ReplicasDeleted { chunks },
    3 => Remove { chunks },
});

code_struct!(StorageUsage { rule, tier, local_bytes, external_bytes, left_bytes, trouble });
code_enum!(Fault { 1 => Missing, 2 => Damaged });
code_struct!(Checked { chunks, bytes, faults, next });
code_enum!(StorageAsk {
    1 => Directory,
    2 => Change(command),
    3 => Probe { tier, is_new },
    4 => Locate { space, chunk },
    5 => Usage { volume },
    6 => Uses { tier },
    7 => Check { space, after, is_deep },
});
code_enum!(StorageReply {
    1 => Done,
    2 => Directory(directory),
    3 => Located(located),
    4 => Usage(usage),
    5 => Spaces(spaces),
    6 => Checked(checked),
});
code_struct!(Located { locator, len, is_freed });
