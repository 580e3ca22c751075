//! Runs the fuzz bodies on the stable toolchain, over a small corpus of real encodings and seeded mutations of it.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use weft_core::access::capability::Capability;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{ChunkId, ClientId, Epoch, GroupId, Ino, PgId, Seq, SpaceId, VolumeId};
use weft_core::mirror::delta::{Delta, DeltaCursor, Page, PartialRecord};
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse, Offer, encode_ask, encode_told};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::{Attr, Dirent, Extent, ExtentBody, Kind};
use weft_core::namespace::op::{AllocateMode, Commit, Op, RenameMode, SetAttr, SetTime, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, ListedEntry, Query};
use weft_core::span::Span;
use weft_core::time::Timestamp;
use weft_node::settings::Settings;
use weft_proto::convert::{Envelope, apply_reply, apply_request, query_reply, query_request};
use weft_proto::fuzzing::encode;
use weft_tests::fuzz::alloc_limit::{Counting, peak_allocation};
use weft_tests::fuzz::mutate::mutate;
use weft_tests::fuzz::{
    BODIES, Body, access, chunk, codec, filter, folder, iceberg, kafka, log, machine, pieces, raft, settings, trust,
    wire,
};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Mutated inputs per body, unless `WEFT_FUZZ_MUTATIONS` overrides it.
const MUTATIONS: u64 = 6000;

fn mutations() -> u64 {
    let asked = std::env::var("WEFT_FUZZ_MUTATIONS").ok();
    asked.map_or(MUTATIONS, |text| text.parse().expect("WEFT_FUZZ_MUTATIONS is a number"))
}

fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target)
}

/// The committed inputs of a target, in the order of their names.
fn committed(target: &str) -> Vec<Vec<u8>> {
    let mut files: Vec<PathBuf> = fs::read_dir(corpus(target))
        .unwrap_or_else(|error| panic!("the corpus of {target}: {error}"))
        .map(|entry| entry.expect("an entry of the corpus").path())
        .collect();
    files.sort();
    files.iter().map(|file| fs::read(file).expect("a file of the corpus")).collect()
}

fn run(target: &str, body: Body) {
    let inputs = committed(target);
    assert!(inputs.len() >= 5, "{target} has {} inputs", inputs.len());
    for (nth, input) in inputs.iter().enumerate() {
        try_one(&format!("{target}, input {nth}"), body, input);
    }
    for seed in 0..mutations() {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut bytes = inputs.choose(&mut rng).expect("not empty").clone();
        let other = inputs.choose(&mut rng).expect("not empty");
        mutate(&mut rng, &mut bytes, other);
        try_one(&format!("{target}, seed {seed}"), body, &bytes);
    }
}

/// Runs a body. On a panic, prints the input, which should then be added to the corpus.
fn try_one(what: &str, body: Body, bytes: &[u8]) {
    if catch_unwind(AssertUnwindSafe(|| body(bytes))).is_err() {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        panic!("{what}: {hex}");
    }
}

#[test]
fn codec_survives_arbitrary_bytes() {
    run("codec", codec::body);
}

#[test]
fn wire_messages_survive_arbitrary_bytes() {
    run("wire", wire::body);
}

#[test]
fn state_machine_survives_arbitrary_requests() {
    run("machine", machine::body);
}

#[test]
fn kafka_requests_and_batches_survive_arbitrary_bytes() {
    run("kafka", kafka::body);
}

#[test]
fn log_segments_survive_arbitrary_bytes() {
    run("log", log::body);
}

#[test]
fn chunk_segments_survive_arbitrary_bytes() {
    run("chunk", chunk::body);
}

#[test]
fn raft_messages_survive_arbitrary_bytes() {
    run("raft", raft::body);
}

#[test]
fn mirror_decompression_survives_arbitrary_bytes() {
    run("pieces", pieces::body);
}

#[test]
fn settings_survive_arbitrary_text() {
    run("settings", settings::body);
}

#[test]
fn search_filters_survive_arbitrary_text() {
    run("filter", filter::body);
}

#[test]
fn iceberg_files_and_commits_survive_arbitrary_bytes() {
    run("iceberg", iceberg::body);
}

#[test]
fn acls_and_capabilities_survive_arbitrary_bytes() {
    run("access", access::body);
}

#[test]
fn credentials_and_tokens_survive_arbitrary_text() {
    run("trust", trust::body);
}

#[test]
fn data_directory_files_survive_arbitrary_bytes() {
    run("folder", folder::body);
}

/// The fuzz targets are a separate package that needs nightly and builds libFuzzer, which is too slow for every change.
/// So this checks that each target is exactly the boilerplate around a [`Body`].
#[test]
fn every_body_has_a_target_and_a_corpus() {
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz");
    let read = |path: PathBuf| fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let manifest = read(fuzz.join("Cargo.toml"));
    for (target, _) in BODIES {
        let expected = format!(
            "#![no_main]\n\nuse weft_tests::fuzz::{{{target}, alloc_limit::Counting}};\n\n#[global_allocator]\n\
             static ALLOCATOR: Counting = Counting;\n\n\
             libfuzzer_sys::fuzz_target!(|data: &[u8]| {target}::body(data));\n"
        );
        assert_eq!(read(fuzz.join("fuzz_targets").join(format!("{target}.rs"))), expected, "{target}");
        assert!(manifest.contains(&format!("name = \"{target}\"\npath = \"fuzz_targets/{target}.rs\"\n")), "{target}");
        assert!(!committed(target).is_empty());
    }
    assert_eq!(manifest.matches("[[bin]]").count(), BODIES.len());
}

#[test]
fn memory_is_counted() {
    let (value, used) = peak_allocation(|| vec![0u8; 1 << 20].len());
    assert_eq!(value, 1 << 20);
    assert!(used >= 1 << 20);
}

/// Regenerates the corpus from real encodings: `cargo test -p weft-tests --test fuzz -- --ignored write_corpus`.
/// Regression inputs have their own names and are kept.
#[test]
#[ignore = "writes into the source tree"]
fn write_corpus() {
    let write = |target: &str, name: String, bytes: &[u8]| {
        fs::create_dir_all(corpus(target)).expect("a directory");
        fs::write(corpus(target).join(name), bytes).expect("a file");
    };
    // The last version of each request. The batches beside them were encoded by kafka-python.
    for request in weft_kafka::wire::samples() {
        write("kafka", format!("request-{:02}", request[1]), &request);
    }
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/core/fixtures/v1");
    for (file, every) in [("entries.txt", 6), ("replies.txt", 8), ("records.txt", 2), ("site.txt", 1)] {
        let text = fs::read_to_string(fixtures.join(file)).expect("fixtures");
        let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
        for (nth, pair) in lines.chunks(2).enumerate().step_by(every) {
            let hex = pair[0].as_bytes().chunks(2).map(|digits| std::str::from_utf8(digits).expect("hex digits"));
            let bytes: Vec<u8> = hex.map(|digits| u8::from_str_radix(digits, 16).expect("hex digits")).collect();
            write("codec", format!("{}-{nth:02}", file.trim_end_matches(".txt")), &bytes);
        }
    }
    let entry = Entry { time: Timestamp::default(), caller: None, command: Command::RaiseFeatureLevel(1) };
    write("codec", "raise".into(), &weft_core::codec::encode_entry(&entry));
    for (nth, frame) in frames().iter().enumerate() {
        write("codec", format!("frame-{nth}"), frame);
    }
    // Exactly the expected length, shorter, longer, incompressible, and empty.
    let text = b"weft and warp ".repeat(1000);
    let noise = (0..=255u8).collect::<Vec<u8>>();
    let expected =
        [(&text[..12_800], 200u16), (&text[..6400], 200), (&text[..], 100), (&noise[..], 4), (&text[..0], 0)];
    for (nth, (data, blocks)) in expected.into_iter().enumerate() {
        let [high, low] = blocks.to_be_bytes();
        let packed = weft_node::mirror::fuzzing::pack(data);
        write("pieces", format!("pieces-{nth}"), &[&[high, low, 7][..], &packed[..]].concat());
    }
    for (nth, message) in requests().iter().enumerate() {
        write("machine", format!("request-{nth:02}"), message);
        write("wire", format!("request-{nth:02}"), message);
    }
    for (nth, message) in replies().iter().enumerate() {
        write("wire", format!("reply-{nth}"), message);
    }
    for (nth, bytes) in weft_node::meta::raft_fuzzing::samples().iter().enumerate() {
        write("raft", format!("value-{nth:02}"), bytes);
    }
    for kind in 0..=8u8 {
        let mut bytes = vec![0; 40 + 4 * usize::from(kind)];
        (bytes[12], bytes[19], bytes[31]) = (kind, 7, 9);
        weft_node::meta::log::fuzzing::seal(log::SALT, log::POSITION, &mut bytes);
        write("log", format!("record-{kind}"), &bytes);
    }
    let mut header = b"weft-log".to_vec();
    header.extend([0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0]);
    weft_node::meta::log::fuzzing::seal_header(&mut header);
    write("log", "header".into(), &header);
    for (nth, bytes) in chunk_samples().iter().enumerate() {
        write("chunk", format!("piece-{nth}"), bytes);
    }
    let texts = [
        "",
        "data = \"/var/lib/weft\"\nlisten = \"127.0.0.1:7400\"\n",
        "[raft]\nheartbeat_ms = 100\nelection_min_ms = 500\n",
        "listn = \"127.0.0.1:7400\"\n",
        "[chunks]\nsegment_mib = -1\n",
        "# \u{fc}\npeers = [\"a:1\", \"b:2\"]\nmeta = false",
    ];
    for (nth, text) in texts.iter().enumerate() {
        write("settings", format!("text-{nth}"), text.as_bytes());
    }
    write("settings", "documented".into(), Settings::default().documented_toml().as_bytes());
    for (nth, bytes) in access_samples().iter().enumerate() {
        write("access", format!("value-{nth}"), bytes);
    }
    for (nth, text) in TRUST_SAMPLES.iter().enumerate() {
        write("trust", format!("text-{nth}"), text.as_bytes());
    }
    for (nth, text) in FILTER_SAMPLES.iter().enumerate() {
        write("filter", format!("text-{nth}"), text.as_bytes());
    }
    for (nth, text) in FOLDER_SAMPLES.iter().enumerate() {
        write("folder", format!("file-{nth}"), text.as_bytes());
    }
}

fn requests() -> Vec<Vec<u8>> {
    let name = |text: &'static str| Name::parse(text).expect("a valid name");
    let xattr = || XattrName::parse("user.a").expect("a valid name");
    let time = Timestamp { secs: 5, nanos: 7 };
    let set = SetAttr {
        mode: Some(0o640),
        uid: Some(1),
        gid: Some(2),
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::To(time)),
        ctime: None,
    };
    let chunk = ChunkId { client: ClientId(1), counter: 9 };
    let extents = vec![
        Extent { offset: 0, len: 5, body: ExtentBody::Inline(Bytes::from_static(b"bytes")) },
        Extent { offset: 5, len: 9, body: ExtentBody::Chunk { chunk, pg: PgId(3), at: 1, chunk_len: 10 } },
        Extent { offset: 4096, len: 4 << 20, body: ExtentBody::Zero },
    ];
    let root = Ino::ROOT;
    let dir = Ino(2);
    let file = Ino(3);
    let slot = weft_core::namespace::inode::SlotRef { space: SpaceId(1), slot: weft_core::ids::SlotId(4) };
    let ops = [
        Op::Mkdir { parent: root, name: name("new"), mode: 0o755 },
        Op::Create { parent: dir, name: name("f"), mode: 0o644, exclusive: false },
        Op::Mknod { parent: dir, name: name("p"), kind: Kind::Fifo, mode: 0o600, rdev: 0 },
        Op::Symlink { parent: root, name: name("l"), target: Bytes::from_static(b"a/f") },
        Op::Link { ino: file, parent: dir, name: name("g") },
        Op::Unlink { parent: root, name: name("b") },
        Op::Rmdir { parent: dir, name: name("d") },
        Op::Rename { parent: root, name: name("a"), new_parent: root, new_name: name("c"), mode: RenameMode::Exchange },
        Op::Setattr { ino: file, set: set.clone() },
        Op::Truncate { ino: file, size: 3, set, opened: true },
        Op::Commit(Commit {
            ino: file,
            extents,
            size_at_least: 1 << 20,
            mtime: Some(time),
            set: SetAttr::default(),
            clear_suid: true,
        }),
        Op::Allocate { ino: file, mode: AllocateMode::ZeroRange, offset: 2, len: 9000 },
        Op::CopyRange {
            source_volume: VolumeId(1),
            source: file,
            source_offset: 0,
            target: file,
            target_offset: 8192,
            len: 100,
        },
        Op::SetXattr { ino: file, name: xattr(), value: Bytes::from_static(b"value"), mode: XattrMode::Create },
        Op::RemoveXattr { ino: file, name: xattr() },
        Op::MakeJunction { parent: root, name: name("j"), slot },
        Op::RemoveJunction { parent: root, name: name("j") },
    ];
    let queries = [
        Query::Lookup { parent: root, name: name("a") },
        Query::Open { ino: file, read: true, write: true },
        Query::Readdir { dir: root, after: Some(name("a")), limit: 3, with_attrs: true },
        Query::Map { ino: file, offset: 4, limit: 2 },
        Query::GetXattr { ino: file, name: xattr() },
        Query::Access { ino: dir, mask: 7 },
    ];
    let envelope = || Envelope { client: ClientId(1), space: SpaceId(1), seq: Seq(7), ..Envelope::default() };
    let ops = ops.iter().map(|op| encode(&apply_request(envelope(), GroupId(1), VolumeId(1), op)));
    let queries = queries.iter().map(|query| encode(&query_request(envelope(), GroupId(1), VolumeId(1), query)));
    ops.chain(queries).collect()
}

/// Mirror protocol frames about a new file.
fn frames() -> Vec<Bytes> {
    let id = ChunkId { client: ClientId(7), counter: 3 };
    let place = DeltaCursor { key: Bytes::from_static(b"key"), part: PartialRecord::Map { from: 5, to: 9 } };
    let offer = Offer { volume: "data".into(), token: 5, follower: "copy".into(), have: vec![1, 2] };
    let chunk = ExtentBody::Chunk { chunk: id, pg: PgId(3), at: 0, chunk_len: 9 };
    let extents = vec![Extent { offset: 0, len: 9, body: chunk }];
    let deltas = vec![
        Delta::Gone { ino: Ino(5) },
        Delta::Name { dir: Ino::ROOT, name: Name::parse("new").expect("a valid name"), is: None },
        Delta::Stretch { ino: Ino(6), span: Span { start: 0, end: 4096 }, extents },
    ];
    let page = Page { deltas, origins: vec![(id, id)], next: Some(place.clone()) };
    vec![
        encode_ask(&MirrorRequest::Offer(offer)),
        encode_ask(&MirrorRequest::Page { volume: VolumeId(1), from: Epoch(1), to: Epoch(2), place: place.clone() }),
        encode_ask(&MirrorRequest::Chunk { volume: VolumeId(1), chunk: id, pg: PgId(3), len: 9, from: 0, packs: true }),
        encode_told(&MirrorResponse::Page(page.clone())),
        encode_told(&MirrorResponse::Chunk { sums: vec![1, 2, 3], packed: true }),
        encode_ask(&MirrorRequest::Later {
            volume: VolumeId(1),
            from: Epoch(1),
            to: Epoch(2),
            place: place.clone(),
            skip: 3,
        }),
        encode_told(&MirrorResponse::Later { at: place, page: page.into() }),
    ]
}

fn replies() -> Vec<Vec<u8>> {
    let time = Timestamp { secs: -1, nanos: 999_999_999 };
    let attr = Attr {
        volume: VolumeId(1),
        ino: Ino(3),
        kind: Kind::File,
        mode: 0o644,
        uid: 1,
        gid: 2,
        nlink: 1,
        size: 5,
        allocated: 5,
        rdev: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        generation: 1,
        version: 2,
        parent: Ino(1),
        acl: None,
        default_acl: None,
        xattr_list: 0,
        extension: None,
    };
    let extents = vec![Extent { offset: 0, len: 5, body: ExtentBody::Zero }];
    let dirent = Dirent::Inode { ino: Ino(3), kind: Kind::File };
    let listed = ListedEntry { name: Name::parse("f").expect("a valid name"), dirent, attr: Some(attr.clone()) };
    vec![
        encode(&apply_reply(&Outcome::Created { attr: attr.clone(), fresh: true })),
        encode(&apply_reply(&Outcome::Renamed { attr: attr.clone(), replaced: Some(Box::new(attr.clone())) })),
        encode(&query_reply(&Answer::Map { attr: attr.clone(), extents, more_from: Some(5) })),
        encode(&query_reply(&Answer::Entries { entries: vec![listed], end: true, dir: attr })),
        encode(&query_reply(&Answer::Names(vec![Bytes::from_static(b"user.a")]))),
    ]
}

/// A segment header, records with and without checksums, a trailer and a table, with most fields zero.
fn chunk_samples() -> Vec<Vec<u8>> {
    use weft_node::chunk::fuzzing;
    let mut header = b"WSEG\0\x01\0\0".to_vec();
    header.resize(48, 0);
    fuzzing::seal_header(&mut header);
    let put = |len: u32| {
        let count = len.div_ceil(4096);
        let mut record = b"WREC\0\x01\x01\0".to_vec();
        record.resize(128 + 4 * count as usize, 0);
        record[20..24].copy_from_slice(&len.to_be_bytes());
        record[56..60].copy_from_slice(&len.to_be_bytes());
        record[60..64].copy_from_slice(&count.to_be_bytes());
        fuzzing::seal_record(&mut record, chunk::OFFSET);
        assert!(fuzzing::record_again(&record, chunk::OFFSET).is_some(), "the layout of records has changed");
        record
    };
    let mut delete = b"WREC\0\x01\x02\0".to_vec();
    delete.resize(128, 0);
    fuzzing::seal_record(&mut delete, chunk::OFFSET);
    let mut trailer = b"WEND\0\x01\0\0".to_vec();
    trailer.resize(72, 0);
    fuzzing::seal_trailer(&mut trailer, chunk::OFFSET);
    vec![header, put(5), put(9000), delete, trailer, vec![0; 144]]
}

/// ACLs, a chunk capability and id ranges.
fn access_samples() -> Vec<Vec<u8>> {
    let list = |entries: &[(u16, u16, u32)]| {
        let mut value = 2u32.to_le_bytes().to_vec();
        for (tag, rights, id) in entries {
            value.extend(tag.to_le_bytes());
            value.extend(rights.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        value
    };
    let no_id = u32::MAX;
    let base = [(1, 7, no_id), (4, 5, no_id), (32, 4, no_id)];
    let named = [(1, 6, no_id), (2, 6, 7), (4, 4, no_id), (8, 2, 9), (16, 6, no_id), (32, 0, no_id)];
    let right = Capability { client: ClientId(1), space: SpaceId(2), rights: 3, until: 100, ..Capability::default() };
    let right = [&right.encode()[..], &[7; 32]].concat();
    vec![list(&base), list(&named), list(&named[..2]), right, b"0, 1000-1999,*".to_vec()]
}

const TRUST_SAMPLES: [&str; 7] = [
    "# until 12345\n-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\nBAUG\n\
     -----END PRIVATE KEY-----\n-----BEGIN CERTIFICATE-----\nBwgJ\n-----END CERTIFICATE-----\n",
    "# until 12345\n-----BEGIN PRIVATE KEY-----\nBAUG\n-----END PRIVATE KEY-----\n",
    "weft-join-0000000000000007-000102030405060708090a0b0c0d0e0f-\
     000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
    "weft-join-0000000000000007",
    "weft://1/node/2/3",
    "weft://1/user/2/anna?uids=0-9",
    "# site 7 north sea\n# address a.example:7400\n-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n",
];

const FILTER_SAMPLES: [&str; 8] = [
    "metrics.auc > 0.9 AND params.depth = '3' and metrics.\"val loss\" <= -1e-3",
    "tags.`a b` LIKE 'x%_' AND tags.\u{fc} ILIKE \"%\u{df}\" AND params.p IS NOT NULL",
    "attributes.run_id IN ('a', 'b') AND datasets.name NOT IN ('d') AND created >= 17",
    "name != 'it\\'s' AND tag.mlflow.prompt.is_prompt != 'true'",
    "name = 'm' AND version_number < 3 AND source_path LIKE '%'",
    "status = 'FAILED' OR (metrics.a = 1)",
    "metrics.`val loss` DESC",
    "start_time asc",
];

const FOLDER_SAMPLES: [&str; 6] = [
    "site 1\nsite_name a b\nnode 2\nincarnation 3\n",
    "groups 2\nreplication 3\n",
    "lost 1\nbegun 1\n",
    "incarnation 18446744073709551615\n",
    "format 1\n",
    "format 2\ncrc32 00000000\n",
];
