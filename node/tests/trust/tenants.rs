//! Tenant isolation: other tenants' volumes are invisible, and a tenant administrator manages only that tenant's
//! volumes.

use weft_client::mirrors::MirrorPolicy;
use weft_client::{Client, Cred, Error, Found, Ino, MirrorOp, NewUser, Refusal};
use weft_core::ids::SiteId;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::Query;
use weft_proto::convert::{Envelope, apply_request, query_request};
use weft_proto::pb;
use weft_proto::pb::site_client::SiteClient;

use crate::trust::common::*;

fn boss(called: &str, tenant: u32) -> NewUser {
    NewUser { roles: vec!["admin".into()], tenant, ..user(called, "*") }
}

fn no_volume<T>(result: Result<T, Error>) -> bool {
    matches!(result, Err(Error::Refused(Refusal::NoVolume { .. })))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_administrator_manages_only_the_tenants_volumes() {
    let (machines, nodes, admin, _) = two().await;
    let (_, first) = admin.add_user(boss("first", 1)).await.unwrap();
    let (_, second) = admin.add_user(boss("second", 2)).await.unwrap();
    let one = connect(&nodes[0], &first).await.unwrap();
    let two = connect(&nodes[1], &second).await.unwrap();
    let theirs = one.create_volume("one", 1, None).await.unwrap();
    assert_eq!(theirs.info().tenant.0, 1, "a volume belongs to its creator's tenant");

    // A tenant cannot mirror the volumes that another site exposes to this one.
    let site = SiteId(7);
    let site_name = "other".into();
    let volume = "data".into();
    let follow =
        MirrorOp::Follow { token: 1, site, site_name, volume, terms: MirrorPolicy::default(), keep: name("kept") };
    assert!(not_trusted(theirs.configure_mirror(follow).await).contains("only a cluster administrator"));

    // Another tenant finds the volume neither by name nor by id.
    assert!(two.volumes().await.unwrap().iter().all(|volume| volume.name == "root"));
    assert!(no_volume(two.volume("one").await) && no_volume(two.volume_by_id(theirs.id()).await));
    let root = two.volume("root").await.unwrap();
    let hand = RawSession::open(&nodes, &second, root.info().space, root.info().group).await;
    let id = theirs.id();
    let space = theirs.info().space;
    let envelope = || Envelope { cred: as_uid(0), ..hand.envelope() };
    let query = query_request(envelope(), hand.group, id, &Query::Statfs);
    let asked = [
        refusal(hand.meta().query(query).await),
        refusal(
            hand.meta()
                .open_session(pb::OpenSessionRequest {
                    envelope: Some(Envelope { space, ..envelope() }.to_wire()),
                    group: hand.group.0,
                    ..Default::default()
                })
                .await,
        ),
        refusal({
            let op = Op::Mkdir { parent: Ino::ROOT, name: name("x"), mode: 0o755 };
            let envelope = Envelope { seq: weft_core::ids::Seq(1), ..envelope() };
            hand.meta().apply(apply_request(envelope, hand.group, id, &op)).await
        }),
        refusal({
            let delete =
                pb::DeleteVolumeRequest { envelope: Some(envelope().to_wire()), volume: id.0, ..Default::default() };
            SiteClient::new(hand.channel(nodes[0].addr())).delete_volume(delete).await
        }),
    ];
    assert!(asked.iter().all(|said| matches!(said, Refusal::NoVolume { .. })), "{asked:?}");

    // A cluster administrator can create volumes for any tenant, a tenant administrator only for their own.
    let given = admin.create_tenant_volume(2, "given", 1, None).await.unwrap();
    two.volume("given").await.expect("it is theirs");
    assert!(no_volume(one.volume_by_id(given.id()).await));
    assert!(not_trusted(one.create_tenant_volume(2, "other", 1, None).await).contains("tenant 1"));

    // Volumes without a tenant are visible to all, and managed only by cluster administrators.
    let shared = admin.create_volume("shared", 1, None).await.unwrap();
    shared.set_quota(1 << 30, 0).await.unwrap();
    two.volume("shared").await.expect("visible to all tenants");
    for why in [
        not_trusted(two.delete_volume("shared").await),
        not_trusted(two.join_token(60).await),
        not_trusted(two.rotate_ca().await),
        not_trusted(two.drain_node(weft_client::NodeId(1), true).await),
    ] {
        assert!(why.contains("tenant 2"), "{why}");
    }
    one.delete_volume("one").await.expect("it is theirs");
    until("the deletion to start", async || {
        admin.volumes().await.unwrap().iter().all(|volume| volume.name != "one" || volume.deleting)
    })
    .await;
    // The leader records each change and its author in the audit log.
    until("the audit log entries for volumes", async || {
        let mut text = String::new();
        for machine in &machines {
            text += &read(&*machine.env.disk, "audit/changes").await;
        }
        ["volume made", "volume limited", "volume deleted", "of tenant 2", "user added", "node joined"]
            .iter()
            .all(|what| text.contains(what))
    })
    .await;
}

/// The root volume is shared, but junctions to other tenants' volumes are hidden.
#[tokio::test(flavor = "multi_thread")]
async fn junctions_to_other_tenants_volumes_are_hidden() {
    let (_machines, nodes, admin, _) = two().await;
    for (tenant, called) in [(2, "first"), (2, "second"), (1, "third"), (0, "zeroth")] {
        let at = format!("/{called}");
        admin.create_tenant_volume(tenant, called, 1, Some(at.as_bytes())).await.unwrap();
    }
    let (_, credential) = admin.add_user(NewUser { tenant: 1, ..user("anna", "*") }).await.unwrap();
    let anna = connect(&nodes[1], &credential).await.unwrap();
    let root = anna.volume("root").await.unwrap();
    let found = async |called: &str| root.lookup(&Cred::root(), Ino::ROOT, name(called)).await;
    assert!(matches!(found("first").await, Err(Error::Refused(Refusal::NoEntry))));
    assert!(matches!(found("third").await, Ok(Found::Junction(_))));

    let listed = async |client: &Client, limit: u32| {
        let root = client.volume("root").await.unwrap();
        let mut names = Vec::new();
        let mut after = None;
        loop {
            let page = root.readdir(&Cred::root(), Ino::ROOT, after, limit, false).await.unwrap();
            names.extend(page.entries.iter().map(|entry| entry.name.to_string()));
            after = page.entries.last().map(|last| last.name.clone());
            if page.end || after.is_none() {
                return names;
            }
        }
    };
    // A page whose entries are all filtered out does not end the listing.
    assert_eq!(listed(&anna, 1).await, ["third", "zeroth"]);
    assert_eq!(listed(&anna, 100).await, ["third", "zeroth"]);
    assert_eq!(listed(&admin, 100).await, ["first", "second", "third", "zeroth"]);
}
