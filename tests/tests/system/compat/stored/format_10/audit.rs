//! The audit trail, with changes and accesses.

use weft_dataops::governance::audit::{self, Filter};

use super::Clusters;

const OF_MARIA: [&str; 6] = [
    "policy-created : policy risk, enforced: read `g:risk & !u:intern`, write `g:risk`, approvers `u:maria`",
    "policy-attached /risk: policy risk",
    "access-approved /risk/loans: request 1 of ben, policy risk, for 1209600 s: for ben",
    "access-approved /risk/loans: request 2 of carl, policy risk, for 1209600 s: for carl",
    "access-revoked /risk/loans: request 2 of carl, policy risk, for 1209600 s: for carl",
    "access-denied /risk/loans: request 3 of dora, policy risk, for 1209600 s: for dora",
];

/// The records of a user, oldest first, without their times.
async fn trail(clusters: &Clusters, user: &str) -> Vec<String> {
    let filter = Filter { user: Some(user.into()), ..Filter::default() };
    let records = audit::read(&clusters.home, &filter).await.unwrap();

    records.iter().map(|record| format!("{} {}: {}", record.action, record.path, record.detail)).collect()
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    assert_eq!(trail(clusters, "maria").await, OF_MARIA);
    assert_eq!(trail(clusters, "intern").await, ["denied /risk/loans/1/2026.csv: read, by policy risk"]);

    let of_ben = [
        "denied /risk/loans: read, by policy risk",
        "access-requested /risk/loans: request 1 of ben, policy risk, for 1209600 s: for ben",
        "read /risk/loans/1/2026.csv: under policy risk",
    ];
    assert_eq!(trail(clusters, "ben").await, of_ben);

    let of_admin = trail(clusters, "admin").await;
    assert_eq!(of_admin.len(), 19, "{of_admin:#?}");
    for record in [
        "release-published /releases/sales/1: ",
        "alias-set /releases/churn/@champion: to 3",
        "release-retired /releases/churn/3: ",
        "tenant-created : tenant lab: 1048576 bytes, weight 4, 209715200 bytes/s, 5000 ops/s",
        "user-changed : user anna: groups [risk], roles []",
    ] {
        assert!(of_admin.iter().any(|stored| stored == record), "no {record:?} in {of_admin:#?}");
    }
}

/// The decisions of `policies::assert_usable` follow the stored records, and replace none.
pub(super) async fn assert_usable(clusters: &Clusters) {
    let trail = trail(clusters, "maria").await;
    let (stored, new) = trail.split_at(OF_MARIA.len());

    assert_eq!(stored, OF_MARIA);
    assert!(new.iter().any(|record| record.starts_with("access-approved /risk/loans: request 4 of emil")), "{new:#?}");
}
