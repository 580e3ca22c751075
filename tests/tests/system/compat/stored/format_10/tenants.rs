//! Tenants: their limits, the shares of a quota, and their isolation.

use weft_dataops::governance::tenants;

use super::Clusters;

const KIB: u64 = 1 << 10;

pub(super) async fn assert_intact(clusters: &Clusters) {
    let admin = clusters.home.client();
    let lab = tenants::find(admin, "lab").await.unwrap();
    assert_eq!(lab.bytes, Some(1024 * KIB));
    assert_eq!(lab.weight, 4);
    assert_eq!(lab.max_bandwidth, Some(200 << 20));
    assert_eq!(lab.max_ops, Some(5000));

    let volumes = tenants::usage(admin, lab).await.unwrap().volumes;
    let shares: Vec<_> = volumes.iter().map(|volume| (volume.name.as_str(), volume.quota_bytes)).collect();
    assert_eq!(shares, [("experiments", Some(256 * KIB)), ("scratch", Some(768 * KIB))]);

    let lena = clusters.login("lena").await;
    assert_eq!(lena.read("/experiments/sales.csv").await.unwrap(), "customer,spend\n1,30\n2,12\n");

    let rita = clusters.login("rita").await;
    assert_eq!(rita.read("/data/late").await.unwrap(), "late\n");
    assert!(rita.read("/experiments/sales.csv").await.is_err(), "another tenant reads the volume");
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let lena = clusters.login("lena").await;
    let experiments = lena.client().volume("experiments").await.unwrap();
    let scratch = lena.client().volume("scratch").await.unwrap();
    let content = vec![7; 300 << 10];

    assert_eq!(lena.write("/experiments/large", &content).await.unwrap_err().errno(), libc::EDQUOT);
    assert_eq!(experiments.set_quota(768 * KIB, 0).await.unwrap_err().errno(), libc::EINVAL, "all is shared out");

    scratch.set_quota(256 * KIB, 0).await.unwrap();
    experiments.set_quota(768 * KIB, 0).await.unwrap();
    lena.write("/experiments/large", &content).await.unwrap();
    assert!(lena.read("/experiments/large").await.unwrap() == content);
}
