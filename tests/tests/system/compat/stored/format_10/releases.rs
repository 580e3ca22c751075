//! Releases with their aliases, history, lineage and pins.

use weft_dataops::Error;
use weft_dataops::lineage::lineage;
use weft_dataops::release::{Action, Input, Kind, PublishOptions, Release, Releases, Source};

use super::Clusters;
use crate::compat::stored::archive::{name, numbers};

const CHURN: &str = "/releases/churn";

async fn show(releases: &Releases, reference: &str) -> Release {
    releases.show(&reference.parse().unwrap()).await.expect(reference)
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    let models = Releases::new(clusters.home.clone(), Kind::Model);

    assert_versions(&models).await;
    assert_history(&models).await;
    assert_inputs(&models).await;
}

async fn assert_versions(models: &Releases) {
    let fs = models.fs();
    let versions = models.versions(CHURN).await.unwrap();
    assert_eq!(versions.iter().map(|release| release.info.version).collect::<Vec<_>>(), [1, 2]);

    for (release, auc) in versions.iter().zip([0.1, 0.2]) {
        let info = &release.info;
        assert_eq!(info.message, format!("attempt {}", info.version));
        assert_eq!(info.params["depth"], info.version.to_string());
        assert_eq!(info.metrics["auc"], auc);
        assert_eq!(info.tags, ["fraud"]);

        let directory = release.directory();
        assert_eq!(fs.read(format!("{directory}/name")).await.unwrap(), format!("model {}\n", info.version));
        assert_eq!(fs.read(format!("{directory}/weights")).await.unwrap(), numbers(2000));
        assert_eq!(models.verify(release, None).await.unwrap(), []);

        assert_eq!(fs.write(format!("{directory}/name"), "changed").await.unwrap_err().errno(), libc::EPERM);
        assert_eq!(fs.remove_file(format!("{directory}/weights")).await.unwrap_err().errno(), libc::EPERM);
    }

    for alias in ["champion", "latest"] {
        assert_eq!(show(models, &format!("{CHURN}@{alias}")).await.info.version, 2);
        assert_eq!(fs.read(format!("{CHURN}/@{alias}/name")).await.unwrap(), "model 2\n");
    }
    assert!(matches!(models.retire(CHURN, 2).await, Err(Error::Conflict(_))), "an alias holds the version");
}

async fn assert_history(models: &Releases) {
    let history = models.history(CHURN).await.unwrap();
    assert!(history.iter().all(|event| event.user == "admin"), "{history:?}");

    let events: Vec<_> =
        history.iter().map(|event| (event.action, event.alias.as_deref(), event.version, event.previous)).collect();
    let expected = [
        (Action::Create, None, None, None),
        (Action::Publish, None, Some(1), None),
        (Action::Publish, None, Some(2), None),
        (Action::Publish, None, Some(3), None),
        (Action::Alias, Some("champion"), Some(1), None),
        (Action::Alias, Some("champion"), Some(2), Some(1)),
        (Action::Alias, Some("champion"), Some(3), Some(2)),
        (Action::Rollback, Some("champion"), Some(2), Some(3)),
        (Action::Retire, None, Some(3), None),
    ];
    assert_eq!(events, expected);
}

async fn assert_inputs(models: &Releases) {
    let fs = models.fs();
    let datasets = Releases::new(fs.clone(), Kind::Dataset);
    let sales = show(&datasets, "/releases/sales@1").await;
    let inputs = show(models, "/releases/churn@1").await.info.inputs;
    let [Input::Release(dataset), Input::Snapshot { snapshot, snapshot_path, .. }] = &inputs[..] else {
        panic!("unexpected inputs: {inputs:?}");
    };

    assert_eq!(*dataset, sales.id());
    assert_eq!(fs.read("/releases/sales/1/sales.csv").await.unwrap(), "customer,spend\n1,30\n2,12\n");
    assert!(matches!(datasets.retire("/releases/sales", 1).await, Err(Error::Conflict(_))), "the model needs it");

    let made_from_it = lineage(fs, &"/releases/sales@1".parse().unwrap(), true).await.unwrap().nodes;
    let made_from_it: Vec<_> = made_from_it.into_iter().map(|node| node.id).collect();
    assert_eq!(made_from_it, ["/releases/sales@1", "/releases/churn@1"]);

    assert!(!fs.try_exists("/data/labels.csv").await.unwrap());
    assert_eq!(fs.read(snapshot_path).await.unwrap(), "customer,churned\n1,0\n2,1\n");

    let data = fs.client().volume("data").await.unwrap();
    assert_eq!(data.delete_snapshot(fs.cred(), name(snapshot)).await.unwrap_err().errno(), libc::EBUSY);
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let fs = &clusters.home;
    let models = Releases::new(fs.clone(), Kind::Model);

    // The number of the retired version is not used again.
    let source = Source::parse("weft:/data/late".into()).unwrap();
    let published = models.publish(&source, CHURN, &PublishOptions::default()).await.unwrap();
    assert_eq!(published.release.info.version, 4);

    // A second rollback goes further back in the stored history.
    models.rollback(CHURN, "champion").await.unwrap();
    assert_eq!(show(&models, "/releases/churn@champion").await.info.version, 1);
    models.alias(CHURN, "champion", Some(4), Some(1)).await.unwrap();

    // Retiring a version frees its inputs.
    let data = fs.client().volume("data").await.unwrap();
    assert_eq!(data.snapshots(fs.cred()).await.unwrap().len(), 1);
    models.retire(CHURN, 1).await.unwrap();
    assert_eq!(data.snapshots(fs.cred()).await.unwrap(), []);
    Releases::new(fs.clone(), Kind::Dataset).retire("/releases/sales", 1).await.unwrap();
}
