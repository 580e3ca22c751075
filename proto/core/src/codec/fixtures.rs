//! Format fixtures: bytes that a released version wrote, for every encoded type, enum variant and key.
//!
//! A line of `fixtures/values.txt` is `TYPE HEX VALUE`, a line of `fixtures/keys.txt` is `NAME HEX`. Lines are only
//! ever added; CI rejects a change that edits or removes one. After adding a type, a variant or a key, run
//! `WEFT_ADD_FIXTURES=1 cargo test -p weft-core --lib fixtures` to append what is missing.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these tests read and extend files in the source tree"
)]

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::Write;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::record::OptionalFields;
use super::tests::Rng;
use super::wire::Code;
use super::{decode, encode, encode_born, encode_gone};
use crate::access::capability::Capability;
use crate::access::guard::WriteRights;
use crate::access::guard::tables::{TableLink, TablePage, TableSearch};
use crate::access::guard::{
    ComparedFile, CopySearch, DirLookup, ErasedPage, FoundVersion, Junction, Junctions, LiftAsk, Product, RunCopies,
    SourceCopies, Tombstone, VersionPath, VersionTrace,
};
use crate::access::principal::{FEDERATED, Principal};
use crate::access::{Acl, Who};
use crate::entry::{Caller, Command, Cred, Entry};
use crate::governance::Governing;
use crate::governance::audit::{AuditArchive, Event, RingDates, RingIndex};
use crate::governance::catalog::{CatalogEntry, ReplacedVolume};
use crate::governance::doubts::Doubts;
use crate::governance::erasures::Erasure;
use crate::governance::hints::{Birth, ReleaseIdentity};
use crate::governance::holds::{MirrorDependents, PinId, RemoteDependent};
use crate::governance::lifts::{Lift, LiftRequest};
use crate::governance::proposals::{AliasMove, Proposal};
use crate::governance::protection::{Protection, ProtectionUpdate};
use crate::governance::requests::{AccessRequest, RequestState};
use crate::governance::reserved_gids::ReservedGids;
use crate::governance::service_users::holder_entry;
use crate::governance::{
    Change, Counters, Expr, GovernAnswer, GovernAsk, Grant, Inspection, Membership, Policy, PolicyUpdate, Rules,
    SmallDirectory, Tenant, TenantUpdate, VolumeAsk,
};
use crate::ids::*;
use crate::image::backups::RepositoryReport;
use crate::image::handover::{Claim, Handover, Lineage, Marks, Role, Stance, Takeover};
use crate::image::import::{Import, Phase, Supplier};
use crate::image::intake::{ImageStep, Intake, Stage};
use crate::image::patch::{MarkedView, Patch};
use crate::image::withdrawals::Withdrawal;
use crate::image::{Description, Fetched, ImageAsk, ImageReply, Layout, Page as ImagePage, Part as ImagePart};
use crate::keys;
use crate::machine::ReferencedChunk;
use crate::mirror::delta::{Delta, DeltaCursor, Page, PartialRecord};
use crate::mirror::frame::{DependentsReport, Hello, MirrorRequest, MirrorResponse, Offer, Offered};
use crate::mirror::lazy::{KeptPath, Report, Reported};
use crate::mirror::promotion::{LossMarks, MirrorPromotion};
use crate::mirror::restrictions::RestrictionCursor;
use crate::mirror::step::{DeltaBatch, MirrorStep};
use crate::mirror::{
    Check, CommonSnapshot, DestinationState, Done, MirrorDestination, MirrorFailure, MirrorOp, MirrorPolicy,
    MirrorState, State, Transfer, TransferStats,
};
use crate::name::{Name, XattrName};
use crate::namespace::atime::Access;
use crate::namespace::bindings::{Binding, Bindings, Bound, Rebinding};
use crate::namespace::clone::{FlattenProgress, GovernedClone, Origin};
use crate::namespace::comments::Comment;
use crate::namespace::compact::Piece;
use crate::namespace::fence::{Fence, FencedCommand};
use crate::namespace::inode::*;
use crate::namespace::labels::{Attachment, Guard};
use crate::namespace::lease::LeaseInvalidation;
use crate::namespace::lease::Room;
use crate::namespace::lock::{Lock, LockKind, LockSet};
use crate::namespace::moves::{MoveRecord, MoveStep, MoveSummary, QueuedMove};
use crate::namespace::op::{AllocateMode, Commit, Op, RenameMode, SetAttr, SetTime, WriteBackItem, XattrMode};
use crate::namespace::outcome::Outcome;
use crate::namespace::relocate::Move;
use crate::namespace::restrictions::{Inherited, Restriction, RestrictionSummary};
use crate::namespace::snapshot::{PinUsage, Schedule, Snapshot, SnapshotHold, SnapshotReclaim, SnapshotSummary};
use crate::namespace::step::Step;
use crate::namespace::switch::{Expect, FileMetadata, Revision, Source, Switch};
use crate::namespace::volume::AttachVolume;
use crate::record::{ChunkRef, Head, HeldLeases, Holder, Lease, Locks, Nameless, Session, StoredReply};
use crate::refusal::Refusal;
use crate::site::access_keys::{AccessKey, KeyCommand};
use crate::site::accounts::{Account, SignIn};
use crate::site::job_bindings::{JobBinding, JobIdentity};
use crate::site::key_terms::KeyTerms;
use crate::site::numbers::NumberSkip;
use crate::site::peers::{PeerCommand, PeerSite};
use crate::site::promotion::{Promotion, PromotionCommand, PromotionStage, SlotSwap};
use crate::site::records::SiteHead;
use crate::site::secrets::{ClusterSecret, Purpose};
use crate::site::trash::{Deleted, TrashCommand};
use crate::site::trust::{
    Authority, ChunkKey, Secret, Token, TrustCommand, TrustConfig, TrustOutcome, TrustRecord, User,
};
use crate::site::{
    ClusterMap, Group, Labels, MemberState, NewGroup, Node, NodeJoin, NodeStatus, Pg, PgHistory, PgMember, SiteCommand,
    SiteOutcome, Volume,
};
use crate::span::Span;
use crate::storage::locator::{Located, Location, Locator, LocatorStep};
use crate::storage::losses::Loss;
use crate::storage::unneeded::Unneeded;
use crate::storage::*;
use crate::time::Timestamp;

type Reply = Result<Outcome, Refusal>;

/// Types and variants that older fixtures know by another name, and their names today.
const RENAMED: &[(&str, &str)] = &[
    ("Ask", "MirrorRequest"),
    ("Book", "MirrorState"),
    ("Dying", "SnapshotReclaim"),
    ("Follower", "MirrorDestination"),
    ("Held", "WriteBackItem"),
    ("Holding", "HeldLeases"),
    ("Kept", "SnapshotSummary"),
    ("Laid", "DeltaBatch"),
    ("NamedChunk", "ReferencedChunk"),
    ("Notice", "LeaseInvalidation"),
    ("Offline", "DiskFailed"),
    ("Part", "PartialRecord"),
    ("PgPast", "PgHistory"),
    ("Place", "DeltaCursor"),
    ("Point", "CommonSnapshot"),
    ("Rare", "OptionalFields"),
    ("Settling", "FlattenProgress"),
    ("SiteMap", "ClusterMap"),
    ("Tally", "TransferStats"),
    ("Target", "DestinationState"),
    ("Terms", "MirrorPolicy"),
    ("Told", "MirrorResponse"),
    ("Trouble", "MirrorFailure"),
    ("TrustNews", "TrustConfig"),
];

/// One encoded type, with its generic functions instantiated.
struct Format {
    name: &'static str,
    /// Decodes bytes; returns the value's `Debug` text and its encoding.
    decode: fn(&[u8]) -> (String, Bytes),
    /// Encodings of one value of each variant.
    samples: fn(&mut Rng) -> Vec<Bytes>,
}

fn format<T: Code + Debug>(name: &'static str) -> Format {
    Format {
        name,
        decode: |bytes| {
            let value = decode::<T>(bytes).unwrap_or_else(|error| panic!("{} no longer decodes: {error}", hex(bytes)));
            (format!("{value:?}"), encode(&value))
        },
        samples: |rng| T::each(rng).iter().map(encode).collect(),
    }
}

macro_rules! formats {
    ($($name:ident)*) => { vec![$(format::<$name>(stringify!($name))),*] };
}

fn formats() -> Vec<Format> {
    formats! {
        Access AccessKey AccessRequest Account Acl AliasMove AllocateMode AttachVolume Attachment Attr Authority Binding
        Bindings Bound Caller CatalogEntry Change Check Checked ChunkId ChunkKey ChunkRef ClusterMap Command Commit
        CommonSnapshot Counters Cred Deleted Delta DeltaBatch DeltaCursor Description DestinationState Digest Directory
        Dirent Done Entry Erasure Event Expect Expr Extension Extent ExtentBody Fault FileMetadata FlattenProgress
        Comment FailedAttempt WriteRights Fetched RepositoryReport Loss
        GovernAnswer GovernAsk Grant Group Guard Head HeldLeases Hello Holder ImageAsk ImagePage ImagePart ImageReply
        ImageStep Import Inode Inspection Intake Invitation KeptPath KeyCommand KeyTerms Kind Labels Layout LazyMirror
        MarkedView Patch Withdrawal LossMarks MirrorPromotion SmallDirectory Who
        LazyStatus Lease LeaseInvalidation Located Location Locator LocatorStep Lock LockKind LockSet Locks MemberState
        Membership MirrorDestination MirrorFailure MirrorOp MirrorPolicy MirrorRequest MirrorResponse MirrorState
        MirrorStep Move Name Nameless NewGroup Node NodeJoin NodeStatus NumberSkip Offer Offered Op OptionalFields
        Origin Outcome Page PartialRecord PeerCommand PeerSite Pg PgHistory PgMember Phase Piece Policy PolicyUpdate
        Principal Proposal Protection ProtectionUpdate Rebinding ReferencedChunk Refusal RenameMode ReplicaId Reply
        Report Reported RequestState Revision RingIndex Room Rules Schedule Secret Session SetAttr SetTime SignIn
        SiteCommand SiteHead SiteOutcome SlotRef Snapshot SnapshotReclaim SnapshotSummary Source Span Stage State Step
        StorageAsk StorageCommand StorageReply StorageUsage StoredReply Subscription SubscriptionStatus Supplier Switch
        Tenant TenantUpdate Tier TierId TierRule Timestamp Token Transfer TransferStats TrashCommand TrustCommand
        TrustConfig TrustOutcome TrustRecord Unneeded User Volume VolumeAsk WriteBackItem XattrMode XattrName
        DirLookup Junction Junctions RingDates Fence FencedCommand Promotion PromotionCommand PromotionStage
        AuditArchive ReplacedVolume ComparedFile ErasedPage SourceCopies VersionTrace RestrictionCursor
        FoundVersion Tombstone VersionPath CopySearch RunCopies TableSearch TablePage TableLink
        Lift LiftAsk LiftRequest Product
        Birth DependentsReport MirrorDependents PinId PinUsage ReleaseIdentity RemoteDependent SnapshotHold
        ClusterSecret JobBinding JobIdentity Purpose
        Claim Handover Lineage Marks Role Stance Takeover SlotSwap
        Doubts GovernedClone Governing Inherited ReservedGids Restriction RestrictionSummary
        MoveRecord MoveStep MoveSummary QueuedMove
    }
}

/// Every key, built from distinct ids, and the record framings that are not a type of their own.
fn keys() -> Vec<(&'static str, Bytes)> {
    let volume = VolumeId(1);
    let ino = Ino(2);
    let space = SpaceId(3);
    let client = ClientId(4);
    let epoch = Epoch(5);
    let chunk = ChunkId { client, counter: 6 };
    let name = Name::parse("name").expect("a valid name");
    let xattr = XattrName::parse("user.name").expect("a valid name");
    let inode = keys::inode(volume, ino);
    let user = PrincipalId(7);
    let tenant = TenantId(8);
    let capability = Capability { key: 9, user, client, space, tenant, rights: 1, qos: 10, until: 11 };
    macro_rules! built {
        ($($key:ident($($arg:expr),*))*) => { vec![$((stringify!($key), keys::$key($($arg),*))),*] };
    }
    let mut all = built! {
        atime(volume, ino) changed(epoch, &inode) chunk(space, chunk) clock() clone(volume, epoch, VolumeId(7))
        copy(space, chunk) cut(volume, ino) dirent(volume, ino, &name) dropped(volume) dying(volume, epoch)
        extent(volume, ino, 7, 8) feature_level() freed(space, chunk) head(volume)
        held_lease(space, client, volume, ino) holding(space, client) inode(volume, ino) kept(volume)
        lease(volume, ino) locks(volume, ino, client) mirror(volume) moved(&inode, VolumeId(7)) origin(space, chunk)
        orphan(volume, ino) own(volume) past(&inode, epoch) reply(space, client, 7) schedule(volume)
        session(space, client) settling(volume) site() site_face() site_group(GroupId(7)) site_node(NodeId(7))
        site_past(PgId(7)) site_peer(SiteId(7)) site_pg(PgId(7)) site_token(7) site_trust() site_user(user)
        site_access_key(7) site_rules() site_counters() site_request(7) site_event(true, 7)
        site_catalog(crate::ids::SlotId(7), ino) guard(space) reserved(volume)
        restriction_hash(space, 7) restriction_cursor(space, volume) foreign_policies(space)
        ended_clients(space, 7) site_new_group(GroupId(7)) site_next_group() site_client_block(7) site_next_tenant()
        site_volume(volume) small(volume, ino) snapshot(volume, epoch) snapshot_name(volume, &name) space(space)
        write_lease(volume, ino) xattr(volume, ino, &xattr) site_number_skip() bindings(space)
        restriction_summary(space) restriction(space, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } })
        restriction_change(space, 7) site_strict_policies() site_deleted_policy("name")
        bindings_source(space, volume) site_user_since(user) site_last_version(SlotId(7), ino)
        site_lift_request(7) tombstone(space, 7, 8, volume, ino)
        tombstone_part(&crate::keys::tombstone(space, 7, 8, volume, ino), 1)
        site_dependents(SlotId(7), ino) site_dependent(SlotId(7), ino, 8) site_protections(SlotId(7)) site_proposal(7)
        site_erasure(7, 8, 9) site_ring_index(true) site_user_event_count(true, 7) site_user_event(true, 7, 8)
        site_busiest_user(true, 7, 8) site_former_slot(volume, 7) holds() intake() staged(7, &inode)
        site_audit_archive() site_archived_event(true, 7, 8)
        site_ring_dates(true) site_next_access(7) site_user_start(user) site_swap(volume, 7) future_times()
        received(space, chunk) site_import() site_last_backup() site_repositories() site_retention() site_deleted(volume)
        loss(space, true) site_deferred_event(7) site_standby(SiteId(7)) carried(volume) locator(space, chunk) site_tier(TierId(7))
        site_tier_rule(space) lazy(volume) report(volume, 7) site_lazy(volume) site_subscription(SiteId(7))
        site_directory_name() site_invitation(7) site_taken_policy("name") site_kept(SiteId(7), "name")
        site_uncovered("name") site_deferred_searches("name") site_doubts("name") site_arrivals("name", 7)
        site_unindexed_results()
        unshared_entry(space, 7, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } })
        mirror_promotion(space) ended_shares(space, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } })
        promotion_epoch(volume) ended_epochs(space, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } })
        restored_original(space, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } })
        last_ended(space) unshared_copies(space, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } })
        ended_top(space, volume, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } }) ended_holder(space, true, 7)
        site_removed() site_key_terms(7) site_account(tenant, "issuer", "subject") unneeded(space, chunk)
        site_secret_holders(user) site_job_binding(7) site_secret(7)
        fence(volume) site_promotion(volume) site_slot_swap(space, 7) snapshot_hold(volume, epoch, &[7])
        site_replaced(volume) site_saved_entry(volume, ino) site_group_gid(7) site_reserved_gids()
        name_backfill() directory_name(volume, ino, epoch, Ino(7), &name)
        history_name(volume, ino, epoch, Ino(7), &name)
        file_name(volume, ino, epoch, Ino(7), &name) file_backfill(space)
        junction_name(SlotId(7), volume, epoch, ino, &name)
        site_purged_slot(space, SlotId(7)) site_pin_holder(space, 7, 8) site_mirror_dependents(space, 7, SpaceId(8))
        site_received_protections(SlotId(7)) site_own_group(space)
        move_summary(space) moves(space, Birth { ino, time: Timestamp { secs: 7, nanos: 8 } }) moved_under(space, 7)
        clone_origins(space, volume) queued_move(space, volume, ino) searched_attachments(space) unfollowed(space)
        standby_mark(7) site_lineage() site_handover() site_former_name(SiteId(7)) site_fenced(SiteId(7))
        clone_fork(space, volume)
    };
    for (name, key) in &all {
        assert!(keys::class(key).is_some(), "`keys::class` does not say whether backups carry {name}");
    }
    all.push(("versioned_record", encode_born(epoch, &Dirent::Inode { ino, kind: Kind::File })));
    all.push(("tombstone", encode_gone(epoch)));
    all.push(("capability", Bytes::copy_from_slice(&capability.encode())));

    let local = Principal { id: user, name: "ada".into(), ..Principal::default() };
    let federated = Principal { name: "bob-1f2e".into(), roles: vec![FEDERATED.into()], ..local.clone() };
    all.push(("secret_holders", encode(&vec![holder_entry(&local), holder_entry(&federated)])));
    all
}

#[test]
fn stored_values_decode_and_encode_to_the_same_bytes() {
    let formats = formats();
    for line in read("fixtures/values.txt").lines() {
        let [name, bytes, value] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("bad line: {line}") };
        check(formats.iter().find(|format| format.name == current(name)).expect(name), bytes, value);
    }
}

/// The files under `v1` hold pairs of lines, hex and value, in one paragraph for each type.
#[test]
fn first_fixtures_decode_and_encode_to_the_same_bytes() {
    let records = formats! {
        Head Session StoredReply ChunkRef SiteHead Inode Dirent Extent Node Group Volume Pg PgHistory Locks Snapshot
        SnapshotSummary SnapshotReclaim Schedule FlattenProgress Lease Holder HeldLeases
    };
    let files = [
        ("entries", formats!(Entry)),
        ("replies", formats!(Reply)),
        ("site", formats!(ClusterMap)),
        ("records", records),
    ];
    for (file, formats) in files {
        let text = read(&format!("fixtures/v1/{file}.txt"));
        assert_eq!(text.split("\n\n").count(), formats.len(), "{file}");
        for (paragraph, format) in text.split("\n\n").zip(&formats) {
            paragraph.lines().collect::<Vec<_>>().chunks(2).for_each(|pair| check(format, pair[0], pair[1]));
        }
    }
}

#[test]
fn every_type_and_variant_has_a_fixture() {
    let stored = read("fixtures/values.txt");
    let stored: Vec<(&str, &str)> = stored.lines().filter_map(|line| line.split_once(' ')).collect();
    let mut missing = Vec::new();
    for format in formats() {
        let variants = (format.samples)(&mut Rng::new(0)).len();
        // The tag of an enum follows the version byte. A reply has the tag of its `Result` in between.
        let tag_digits = if variants == 1 {
            0
        } else if format.name == "Reply" {
            6
        } else {
            4
        };
        // Optional fields and lists are often empty, so a struct gets more samples.
        for seed in 1..=if variants == 1 { 3 } else { 1 } {
            for bytes in (format.samples)(&mut Rng::new(seed)) {
                let tag = &hex(&bytes)[..tag_digits];
                if !stored.iter().any(|(name, rest)| current(name) == format.name && rest.starts_with(tag)) {
                    missing.push(format!("{} {} {}", format.name, hex(&bytes), (format.decode)(&bytes).0));
                }
            }
        }
    }
    add("fixtures/values.txt", &missing);
}

#[test]
fn keys_keep_their_bytes() {
    let stored = read("fixtures/keys.txt");
    let mut missing: Vec<String> = keys().iter().map(|(name, key)| format!("{name} {}", hex(key))).collect();
    for line in stored.lines() {
        let at = missing.iter().position(|built| built == line);
        missing.remove(at.unwrap_or_else(|| panic!("this key changed or is gone: {line}")));
    }
    add("fixtures/keys.txt", &missing);
}

/// A type or key that the lists above lack would silently have no fixture.
#[test]
fn the_lists_name_every_encoded_type_and_key() {
    let sources = |dir: &str| -> String {
        let files =
            std::fs::read_dir(source(dir)).expect("a source directory").map(|file| file.expect("a file").path());
        let files = files.filter(|path| !["fixtures.rs", "wire.rs"].iter().any(|skipped| path.ends_with(skipped)));
        files.map(|path| std::fs::read_to_string(path).expect("a source file")).collect()
    };
    let word = |text: &str| tokens(text).next().expect("a name").to_string();

    let codec = sources("src/codec");
    let starts = ["\ncode_struct!(", "\ncode_enum!(", "\ncode_extensible!(", "\nimpl Code for "];
    let declared = starts.map(|start| codec.split(start).skip(1));
    let declared: BTreeSet<String> = declared.into_iter().flatten().map(word).collect();
    // `Result` is listed as `Reply`, and `Part` as `ImagePart`.
    let listed = formats().into_iter().map(|format| format.name).chain(["Result", "Part"]);
    let listed: BTreeSet<String> = listed.map(String::from).collect();
    assert!(declared.len() > 90, "the scan found only {declared:?}");
    assert_eq!(declared.difference(&listed).collect::<Vec<_>>(), Vec::<&String>::new(), "add these to `formats`");

    let key_sources = read("src/keys.rs") + &sources("src/keys");
    let builders = key_sources.lines().filter_map(|line| line.strip_prefix("pub(crate) fn "));
    let builders: BTreeSet<String> = builders.filter(|line| line.ends_with("-> Bytes {")).map(word).collect();
    let listed: BTreeSet<String> = keys().into_iter().map(|(name, _)| name.to_string()).collect();
    assert!(builders.len() > 40, "the scan found only {builders:?}");
    assert_eq!(builders.difference(&listed).collect::<Vec<_>>(), Vec::<&String>::new(), "add these to `keys`");
}

/// The bytes must survive a round trip, and still mean the recorded value. The type may have gained fields since, so
/// the recorded text only has to be a subsequence of today's; that still catches swapped fields and swapped tags.
fn check(format: &Format, digits: &str, recorded: &str) {
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex digits");
    let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
    let (value, encoded) = (format.decode)(&bytes);
    assert_eq!(hex(&encoded), digits, "{recorded} is encoded differently");
    let mut today = tokens(&value);
    let is_kept = tokens(recorded).all(|token| today.any(|other| other == token || other == current(token)));
    assert!(is_kept, "{recorded}\nnow decodes as\n{value}");
}

fn current(name: &str) -> &str {
    RENAMED.iter().find(|(former, _)| *former == name).map_or(name, |(_, current)| current)
}

fn tokens(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|token| !token.is_empty())
}

/// Appends missing fixtures if that was asked for, and fails otherwise.
fn add(file: &str, missing: &[String]) {
    if missing.is_empty() {
        return;
    }
    let lines = missing.join("\n");
    assert!(std::env::var_os("WEFT_ADD_FIXTURES").is_some(), "{file} lacks these; set WEFT_ADD_FIXTURES=1:\n{lines}");
    let mut file = std::fs::OpenOptions::new().append(true).open(source(file)).expect("open the fixtures");
    file.write_all(format!("{lines}\n").as_bytes()).expect("append to the fixtures");
}

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(source(path)).expect(path)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
