//! Encoding of the records and messages of backups and standbys.

use super::wire::{code_enum, code_struct};
use crate::image::backups::RepositoryReport;
use crate::image::handover::{Claim, Handover, Lineage, Marks, Role, Stance, Takeover};
use crate::image::import::{Import, Phase, Supplier};
use crate::image::intake::{ImageStep, Intake, Stage};
use crate::image::patch::{MarkedView, Patch};
use crate::image::withdrawals::Withdrawal;
use crate::image::{Description, Fetched, ImageAsk, ImageReply, Layout, Page, Part};
use crate::machine::ReferencedChunk;

code_enum!(Part { 1 => Cluster, 2 => Space { space, volumes } });
code_struct!(Description { site, name, level, has_users, volumes });
code_struct!(Page { records, end });
code_struct!(Patch { spans, end, digest });
code_struct!(MarkedView { id, count });
code_enum!(Withdrawal { 1 => Tree(tree), 2 => Erasure(erasure), 3 => User { id, name } });
code_struct!(RepositoryReport { id, location, verified, is_incomplete, damaged, known_since });
code_enum!(Fetched { 1 => Data(data), 2 => Pending, 3 => Lost(why), 4 => Archived(why), 5 => Unavailable(why) });
code_struct!(Layout { spaces });
code_struct!(ReferencedChunk { chunk, pg, len });

code_enum!(Supplier { 1 => Backup(id), 2 => Site(site) });
code_enum!(Phase { 1 => Receiving, 2 => Freezing, 3 => Applying, 4 => Ending, 5 => Done, 6 => Fencing, 7 => Fenced });
code_struct!(Import { supplier, round, phase, as_of, current, wanted, ends, trouble, is_stalled, groups });
code_enum!(Stage {
    1 => Receiving, 2 => Wiping, 3 => Applying, 4 => Applied, 5 => Ending, 6 => Ended, 7 => Fencing, 8 => Fenced,
});
code_struct!(Intake { site, round, stage, is_frozen, has_image, cursor, deferred });

code_struct!(Lineage { term, predecessors });
code_enum!(Takeover { 1 => Fence, 2 => Swap });
code_enum!(Stance {
    1 => Writing, 2 => Following, 3 => Preparing, 4 => Stopping, 5 => Stopped, 6 => Fences, 7 => Swapped, 8 => Undecided,
});
code_struct!(Claim { stance, serial, lineage });
code_struct!(Marks { id, counts });
code_struct!(Handover { origin, marks, takeover, serial, yielded });
code_struct!(Role { import, handover });

code_enum!(ImageStep {
    1 => Hold { id },
    2 => Release { id },
    3 => Flush { volume },
    4 => Evict { volume },
    5 => Begin { round, site },
    6 => Receive { round, space, chunks },
    7 => Stage { round, changes },
    8 => Freeze { round },
    9 => Apply { round },
    10 => End { round, site, random },
    11 => SetImport { expected, new },
    12 => NoteBackup { began },
    13 => AllowStandby { site, on },
    14 => Mark { id, seen },
    15 => Fence { round, site },
    16 => SetRole { expected, new },
    17 => NoteRepository(report),
});

code_enum!(ImageAsk {
    1 => Probe,
    2 => Open { id, flush },
    3 => Renew { id },
    4 => Close { id, release },
    5 => Read { id, part, from, until },
    6 => Summarise { id, part, from },
    7 => Fetch { space, chunks },
    8 => OpenMarked { id, flush, marks, seen },
    20 => Compare { part, from, summaries },
    21 => Missing { space, chunks },
    22 => Store { round, space, factor, chunks },
    23 => Stage { round, part, from, until, records },
    24 => CheckEmpty,
    25 => Step(step),
    26 => Referenced { space, after },
    27 => Find { space, chunks },
    28 => FenceForMove { round, site },
    40 => Status,
    41 => NoteBackup { backup, began },
    42 => Restore { backup, image },
    43 => Touch { round },
    44 => Commit { round, as_of },
    45 => Dismiss { round },
    46 => AllowStandby { site, on },
    47 => Standby { site },
    48 => Cancel,
    49 => FailOver { site },
    50 => FailOverAndFence { site },
    51 => Prepare { site, takeover },
    52 => FollowWithLoss { site },
    53 => Contact { site },
    54 => Exchange { site, claim },
    55 => Changes { view, since, whole, part, from },
    56 => StagePatch { round, part, spans },
    57 => Continuity,
    58 => RestoreWithOwners { backup, image, owners },
    59 => FetchEach { space, chunks },
    60 => StoreLost { round, space, factor, chunks },
    61 => PutBack { space, chunk, data },
    62 => NoteRepository(report),
    210 => Withdrawals { space, from },
    211 => Withdraw { space, list },
});
code_enum!(ImageReply {
    1 => Done,
    2 => Found { stamp, cluster, now },
    3 => Page(page),
    4 => Summaries(summaries),
    5 => Data(data),
    6 => Differing(pages),
    7 => Chunks(chunks),
    8 => Stepped { more },
    9 => Status { import, standbys, now },
    10 => Started { import, layout },
    11 => Marked { stamp, cluster, now, count },
    12 => Claim(claim),
    13 => Counted(chunks),
    14 => Patch(patch),
    15 => Continuity(number),
    16 => Fetched(chunks),
    210 => Withdrawals { list, next },
});
