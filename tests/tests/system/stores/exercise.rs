//! Each command of backups and tiers, on a store that works.

use weft_tests::Shell;

use super::azurite::Azurite;
use super::minio::Minio;
use super::{CREATE_TIER, MOVE, Site, Store};
use crate::backup::inventory::files;

#[test]
#[ignore = "long tier: installs MinIO"]
fn minio_with_object_lock_and_a_ca_in_aws_ca_bundle() {
    exercise_protected_minio("AWS_CA_BUNDLE");
}

#[test]
#[ignore = "long tier: installs MinIO"]
fn minio_with_object_lock_and_a_ca_in_ssl_cert_file() {
    exercise_protected_minio("SSL_CERT_FILE");
}

#[test]
#[ignore = "long tier: installs Azurite"]
fn azurite() {
    let site = Site::start(4, "1M");
    let azurite = Azurite::start(&site.cluster);
    let shell = azurite.direct(&site.shell);

    exercise_backups(&site, &shell);
    shell.fails("AZURE_STORAGE_ACCOUNT_KEY=d3Jvbmc= weft backup list $REPO", "AuthorizationFailure");
    shell.fails("weft backup init az://none/prefix", "ContainerNotFound");

    shell.run(CREATE_TIER);
    exercise_tier(&site);
}

fn exercise_protected_minio(ca_variable: &str) {
    let site = Site::start(4, "1M");
    let minio = Minio::start_protected(&site.cluster);
    std::fs::write(site.shell.directory.join("ca.pem"), minio.ca()).unwrap();

    // A bundle in the test's own environment could take precedence.
    let untrusting = minio.direct(&site.shell).with("AWS_CA_BUNDLE", "");
    let shell = untrusting.clone().with(ca_variable, "ca.pem");

    exercise_backups(&site, &shell);
    untrusting.fails("weft backup list $REPO", "certificate");
    shell.fails("AWS_SECRET_ACCESS_KEY=wrong weft backup list $REPO", "SignatureDoesNotMatch");
    shell.fails("weft backup init s3://none/prefix", "NoSuchBucket");

    // The nodes have neither the variable nor the file.
    shell.run(&format!("{CREATE_TIER}; rm ca.pem"));
    exercise_tier(&site);
}

/// `shell` has the store's variables.
fn exercise_backups(site: &Site, shell: &Shell) {
    shell.run(
        "weft backup init $REPO; weft backup create $REPO
        head -c 40M /dev/urandom >tree/large; weft put tree/large /data/tree/; rm tree/3; weft rm /data/tree/3
        weft backup create $REPO; weft backup prune $REPO --keep-last 1",
    );
    shell.fails("weft backup init $REPO", "already");
    assert_eq!(shell.json("weft backup verify $REPO --deep --json")["intact"].as_array().unwrap().len(), 1);
    shell.run("weft backup get $REPO latest /data/tree out; diff -r tree out/tree");

    let restored = site.start_empty();
    shell.clone().with("WEFT_CONNECT", restored.cluster.connect()).run("weft backup restore $REPO; weft fsck --deep");
    assert_eq!(files(&restored.shell), files(&site.shell));
    restored.check_tree();
}

/// The tier exists, so the commands need none of the store's variables.
fn exercise_tier(site: &Site) {
    site.shell.run(MOVE);
    assert_eq!(site.local_bytes(), 0);
    site.check_tree();
    site.shell.run("weft fsck --deep");

    // Only a tier that holds no data can be deleted.
    site.shell.run("weft volume tier data none --wait; weft tier delete cold; weft fsck --deep");
    site.check_tree();
}
