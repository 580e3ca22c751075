use super::*;

#[test]
fn printed_settings_round_trip() {
    let mut settings = Settings { data: "/srv/weft \"x\"".into(), meta: false, ..Settings::default() };
    settings.peers = vec!["a:1".into(), "[::1]:2".into()];
    settings.record_store = RecordStoreKind::Sled;
    settings.raft.heartbeat_ms = 77;
    settings.chunks.max_puts = 3;
    let text = settings.documented_toml();
    assert_eq!(Settings::parse(&text, "printed").unwrap(), settings, "{text}");
    assert_eq!(Settings::parse("", "empty").unwrap(), Settings::default());
}

#[test]
fn the_edge_role_lowers_only_default_values() {
    let edge = Settings::parse("role = \"edge\"\n[records]\nhot_mib = 16\n", "weft.toml").unwrap();
    assert_eq!((edge.role, edge.threads, edge.records.cache_mib, edge.records.hot_mib), (Role::Edge, 2, 8, 16));
    assert_eq!(Settings::parse(&edge.documented_toml(), "printed").unwrap(), edge);
    // This also applies to a file that spells out all server defaults.
    let server = Settings { heartbeat_ms: 700, ..Settings::default() };
    let printed = server.documented_toml().replace("role = \"server\"", "role = \"edge\"");
    assert_eq!(
        Settings::parse(&printed, "printed").unwrap(),
        Settings { heartbeat_ms: 700, ..Settings::of(Role::Edge) }
    );
    assert_eq!(server.clone().for_role(Role::Edge).for_role(Role::Server), server);
}

#[test]
fn every_setting_is_printed_with_a_comment() {
    let text = Settings::default().documented_toml();
    let lines: Vec<&str> = text.lines().collect();
    for (at, line) in lines.iter().enumerate() {
        if line.contains(" = ") && !line.starts_with('#') {
            assert!(lines[at - 1].starts_with("# "), "{line} has no comment before it:\n{text}");
        }
    }
}

#[test]
fn an_unknown_key_is_rejected_with_its_line_and_a_suggestion() {
    let error = |text: &str| Settings::parse(text, "weft.toml").unwrap_err().to_string();
    assert_eq!(
        error("meta = true\nlissten = \"a:1\"\n"),
        "unknown key lissten in weft.toml line 2: did you mean listen?"
    );
    assert_eq!(
        error("[raft]\n\nhartbeat_ms = 3\n"),
        "unknown key raft.hartbeat_ms in weft.toml line 3: did you mean raft.heartbeat_ms?"
    );
    assert_eq!(
        error("snapshot_every = 3"),
        "unknown key snapshot_every in weft.toml line 1: did you mean raft.snapshot_every?"
    );
    assert_eq!(error("[quux]\na = 1"), "unknown key quux in weft.toml line 1");
}

#[test]
fn invalid_values_are_rejected() {
    let error = |text: &str| Settings::parse(text, "weft.toml").unwrap_err().to_string();
    assert!(error("meta = 3").starts_with("weft.toml line 1: "), "{}", error("meta = 3"));
    assert!(error("a =").starts_with("weft.toml line 1: "));
    assert_eq!(error("listen = \"here:x\""), "setting listen in weft.toml: \"here:x\" is not host:port");
    assert_eq!(
        error("meta = false\nchunk = false"),
        "setting meta in weft.toml: a node needs a role: meta, chunk or both"
    );
    assert_eq!(
        error("listen = \"0.0.0.0:7400\""),
        "setting advertise in weft.toml: required, because other nodes cannot connect to 0.0.0.0:7400"
    );
    assert_eq!(error("lease_ms = 600"), "setting lease_ms in weft.toml: 600 is less than three heartbeats of 500 ms");
    assert!(error("[raft]\nelection_max_ms = 600").contains("not above election_min_ms"));
    assert!(error("record_store = \"rocks\"").contains("rocks"));
}

#[test]
fn non_loopback_addresses_are_reported() {
    let at = |listen: &str, advertise: &str| {
        let settings = Settings { listen: listen.into(), advertise: advertise.into(), ..Settings::default() };
        settings.beyond_loopback().map(str::to_string)
    };
    for local in ["127.0.0.1:7400", "localhost:7400", "[::1]:7400", "127.9.9.9:0"] {
        assert_eq!(at(local, ""), None);
        assert_eq!(at("10.0.0.1:7400", local).as_deref(), Some("10.0.0.1:7400"));
        assert_eq!(at(local, "node1.example:7400").as_deref(), Some("node1.example:7400"));
    }
    assert_eq!(at("0.0.0.0:7400", "").as_deref(), Some("0.0.0.0:7400"));
}

#[test]
fn values_may_have_units_and_addresses_may_lack_ports() {
    let text = "listen = 'node1:7500'\nadvertise = 'outside'\npeers = ['node2',]\nrepair_after_s = '1h30m'\n\
                lease_ms = '5 s'\n[chunks]\nreserve_mib = '2Gi'\nscrub_mib_s = '16 MiB/s'\n";
    let settings = Settings::parse(text, "weft.toml").unwrap();
    assert_eq!((&settings.advertise[..], &settings.peers[0][..]), ("outside:7500", "node2:7400"));
    assert_eq!((settings.repair_after_s, settings.lease_ms), (5400, 5000));
    assert_eq!((settings.chunks.reserve_mib, settings.chunks.scrub_mib_s), (2048, 16));
    let refused = Settings::parse("meta = true\nlease_ms = 'soon'", "weft.toml").unwrap_err().to_string();
    assert!(refused.starts_with("weft.toml line 2: \"soon\" is not a duration"), "{refused}");
}

#[test]
fn a_dns_name_is_advertised_as_a_name() {
    let advertised =
        |listen: &str| Settings { listen: listen.into(), ..Settings::default() }.advertised("10.0.0.1:7500");
    assert_eq!(advertised("node1.example:0"), "node1.example:7500");
    assert_eq!(advertised("10.0.0.1:0"), "10.0.0.1:7500");
}

#[test]
fn renamed_keys_are_printed_under_the_new_name_and_accepted_under_both() {
    let mut expected = Settings::default();
    expected.records.gather_mib = 3;
    expected.chunks.keep_freed_s = 120;
    expected.chunks.walk_s = 7;
    let new = "[records]\nwrite_buffer_mib = 3\n[chunks]\ngc_grace_s = '2min'\norphan_scan_s = 7\n";
    let old = "[records]\ngather_mib = 3\n[chunks]\nkeep_freed_s = '2min'\nwalk_s = 7\n";
    for text in [new, old] {
        assert_eq!(Settings::parse(text, "weft.toml").unwrap(), expected, "{text}");
    }

    let printed = expected.documented_toml();
    for line in ["\nwrite_buffer_mib = 3\n", "\ngc_grace_s = 120\n", "\norphan_scan_s = 7\n"] {
        assert!(printed.contains(line), "{line} is not in\n{printed}");
    }
    for former in ["gather_mib", "keep_freed_s", "walk_s"] {
        assert!(!printed.contains(&format!("\n{former} =")) && printed.contains(&format!("`{former}`")), "{printed}");
    }

    let both = Settings::parse("[chunks]\nwalk_s = 1\norphan_scan_s = 2\n", "weft.toml").unwrap_err().to_string();
    assert!(both.contains("duplicate") && both.contains("orphan_scan_s"), "{both}");
}

#[test]
fn only_defaults_follow_the_machine() {
    let sizes = |text: &str, memory_mib: u64| {
        let fitted = Settings::parse(text, "weft.toml").unwrap().for_machine(Resources::new(8, memory_mib << 20));
        (fitted.records.cache_mib, fitted.chunks.index_cache_mib, fitted.chunks.max_puts)
    };

    assert_eq!(sizes("", 256), (16, 16, 4));
    assert_eq!(sizes("", 128 << 10), (512, 64, 8));
    assert_eq!(sizes("records.cache_mib = 100", 256), (100, 16, 4));
    assert_eq!(sizes("role = 'edge'", 128 << 10), (8, 8, 4));
}
