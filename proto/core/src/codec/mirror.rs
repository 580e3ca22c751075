//! Encoding of mirror records and of the mirror protocol between sites.

use super::wire::{code_enum, code_struct};
use crate::mirror::delta::{Delta, DeltaCursor, Page, PartialRecord};
use crate::mirror::frame::{DependentsReport, Hello, MirrorRequest, MirrorResponse, Offer, Offered};
use crate::mirror::op::MirrorOp;
use crate::mirror::promotion::{LossMarks, MirrorPromotion};
use crate::mirror::restrictions::RestrictionCursor;
use crate::mirror::step::{DeltaBatch, MirrorStep};
use crate::mirror::{
    Check, CommonSnapshot, DestinationState, Done, MirrorDestination, MirrorFailure, MirrorPolicy, MirrorState, State,
    Transfer, TransferStats,
};

code_struct!(MirrorState { target, followers, made });
code_struct!(CommonSnapshot { id, epoch, made });
code_struct!(DestinationState {
    token,
    site,
    site_name,
    volume,
    terms,
    state,
    known,
    base,
    transfer,
    current,
    trouble,
    history,
    check,
});
code_struct!(MirrorPolicy { every_s, limit_kbit, window, waits });
code_enum!(State { 1 => Running, 2 => Paused, 3 => Ending, 4 => Promoted(time) });
code_struct!(Transfer { to, name, from, volume, place, complete, undo, began, bytes, tally });
code_struct!(TransferStats { deltas, chunks, sent_bytes, saved_bytes });
code_struct!(Check { asked, done, compared, differ, first });
code_struct!(Done { point, began, shown, tally });
code_struct!(MirrorFailure { since, why });
code_struct!(MirrorDestination { token, site, site_name, volume, held, heard });

code_enum!(MirrorOp {
    1 => Follow { token, site, site_name, volume, terms, keep },
    2 => Pause { on },
    3 => Change { terms },
    4 => Promote,
    5 => Forget,
    6 => Verify,
    7 => Dismiss { site, volume },
    8 => VerifyDeep,
    9 => CarrySnapshots { on },
});
code_enum!(MirrorStep {
    1 => Hold(follower),
    2 => Release { token, keep },
    3 => Agree { id },
    4 => Begin { base, transfer },
    5 => Lay(laid),
    6 => Publish { id, name },
    7 => Undo,
    8 => Say { current, trouble },
    9 => Checked(check),
    10 => UpdateNamed { changes },
    11 => MakeLazy,
    12 => LayLazily(laid),
    13 => Report(report),
    14 => Repoint { from, to },
    15 => ConfirmPromotion { time, source },
});
code_struct!(MirrorPromotion { time, source });
code_struct!(LossMarks { site, skip, swap, promoted });
code_struct!(DeltaBatch { to, uploader, deltas, copies, place, complete, tally });

code_enum!(Delta {
    1 => Inode { ino, inode },
    2 => Gone { ino },
    3 => Name { dir, name, is },
    4 => Stretch { ino, span, extents },
    5 => Attribute { ino, name, value },
});
code_struct!(DeltaCursor { key, part });
code_enum!(PartialRecord { 1 => Nothing, 2 => Map { from, to }, 3 => Attributes { after } });
code_struct!(Page { deltas, origins, next });

code_enum!(MirrorRequest {
    1 => Hello(hello),
    2 => Offer(offer),
    3 => Page { volume, from, to, place },
    4 => Chunk { volume, chunk, pg, len, from, packs },
    5 => Release { volume, token, keep },
    6 => Changed { volume, since },
    7 => Later { volume, from, to, place, skip },
    8 => Confirm { volume, epoch, id },
    9 => Digest { volume, chunk, pg, len },
    10 => Image { group, ask },
    11 => OfferNamed(offer),
    12 => ListNamed { volume },
    13 => ChunkByOrigin { volume, origin, len, packs },
    14 => Volumes,
    15 => Catalog { volume, after, have },
    16 => Policies { volume },
    17 => Depend { volume, dependents },
    18 => Report { volume, report },
    19 => Enrol { id, secret, site },
    20 => OfferLazy(offer),
    21 => WasDeleted { volume },
    30 => Dependents { volume, report },
    31 => FindCycle { volume, waiting },
    140 => Restrictions { volume, after },
    141 => CheckUnrestricted { volume, from, to },
    142 => Inheritance { volume },
    212 => CheckErased { volume, trees },
    213 => Unchanged { volume, since },
});
code_struct!(DependentsReport { token, mirror, dependents, awaited });
code_enum!(MirrorResponse {
    1 => Hello(hello),
    2 => Offered(offered),
    3 => Page(page),
    4 => Chunk { sums, packed },
    5 => Done,
    6 => Changed(changed),
    7 => Elsewhere { node, addr },
    8 => Refused(refusal),
    9 => Packed { len, pieces },
    10 => Later { at, page },
    11 => Digest(digest),
    12 => Governed { offered, policies, tenant },
    13 => Protected { offered, policies, tenant, protections },
    14 => Image(reply),
    15 => Named(listed),
    16 => Volumes(volumes),
    17 => Catalog(entries),
    18 => Policies(policies),
    19 => Enrolled(name),
    20 => Deleted(is_deleted),
    21 => Cycle(is_found),
    140 => Restrictions { list, next },
    141 => Inheritance { inherited, strict },
    142 => RestrictionsAndMoves { list, moves, next },
    213 => Unchanged(marks),
    231 => Shared { offered, policies, tenant, protections, groups },
});
code_struct!(RestrictionCursor { position, head, hash });
code_struct!(Hello { protocol, site, name, node, addr, serves });
code_struct!(Offer { volume, token, follower, have });
code_struct!(Offered { volume, base, latest, name, bytes });
