//! A policy, its attachment, memberships, and requests with their grants.

use weft_client::fs::Fs;
use weft_client::governance::RequestState;
use weft_dataops::governance::{inheritance, policies, requests};
use weft_tests::until;

use super::Clusters;

const GOVERNED: &str = "/risk/loans/1/2026.csv";

pub(super) async fn assert_reads(user: &Fs) {
    assert_eq!(user.read(GOVERNED).await.unwrap(), "customer_id;amount\n17;2500\n");
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    let maria = clusters.login("maria").await;
    let policy = policies::show(&maria, "risk").await.unwrap();
    assert_eq!([policy.read, policy.write, policy.approvers], ["g:risk & !u:intern", "g:risk", "u:maria"]);
    assert_eq!(policy.paths, ["/risk"]);
    assert_eq!(maria.client().strict_policies().await.unwrap(), Vec::<String>::new());

    let all = requests::list(&maria).await.unwrap();
    let states: Vec<_> = all.iter().map(|request| (request.user.as_str(), request.state)).collect();
    assert_eq!(states, [("ben", "approved"), ("carl", "revoked"), ("dora", "denied"), ("emil", "pending")]);
    assert_eq!(all[0].reason, "for ben");
    assert_eq!(all[0].seconds, 14 * 86_400);
    assert_eq!(all[0].decided_by.as_deref(), Some("maria"));

    // By the group in a certificate, by a group that was set later, and by a grant.
    for name in ["maria", "anna", "ben"] {
        assert_reads(&clusters.login(name).await).await;
    }
    for name in ["intern", "carl", "dora", "emil"] {
        let read = clusters.login(name).await.read(GOVERNED).await;
        assert_eq!(read.expect_err(name).errno(), libc::EACCES, "{name}");
    }
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let maria = clusters.login("maria").await;
    let ben = clusters.login("ben").await;
    let emil = clusters.login("emil").await;

    maria.write("/risk/new", "new").await.unwrap();
    assert_eq!(ben.read("/risk/new").await.unwrap(), "new");
    assert_eq!(ben.write("/risk/other", "other").await.unwrap_err().errno(), libc::EACCES, "a grant is for reading");

    // The policy is not strict, so nothing that is derived from its data inherits it.
    let governing = inheritance::governing(&maria, GOVERNED).await.unwrap();
    assert_eq!(governing.attached, ["risk"]);
    assert!(governing.strict.is_empty() && governing.inherited.is_empty(), "{governing:?}");

    requests::decide(&maria, 4, RequestState::Approved).await.unwrap();
    until("the new grant", async || emil.read(GOVERNED).await.is_ok()).await;

    requests::decide(&maria, 1, RequestState::Revoked).await.unwrap();
    until("the end of the old grant", async || {
        ben.read(GOVERNED).await.is_err_and(|error| error.errno() == libc::EACCES)
    })
    .await;

    // The stored attachment has been converted, and ends like a new one.
    let volume = maria.locate("/risk").await.unwrap().volume;
    assert_eq!(policies::show(&maria, "risk").await.unwrap().paths, ["/risk"]);
    let (path, _) = volume.attachments(maria.cred()).await.unwrap().unwrap().remove(0);
    volume.detach_policy(&path, "risk").await.unwrap();
    assert_reads(&clusters.login("ben").await).await;
    policies::attach(&maria, "risk", "/risk").await.unwrap();
}
