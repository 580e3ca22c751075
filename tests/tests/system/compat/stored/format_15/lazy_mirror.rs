//! A lazy mirror of a volume of the second cluster. It keeps the file `kept`, and has never fetched `far`.

use weft_client::fs::Fs;
use weft_tests::until;

use crate::compat::stored::archive::numbers;

/// The source is down.
pub(super) async fn assert_intact(home: &Fs) {
    assert!(home.read("/maps/kept").await.unwrap() == numbers(14_200), "the kept file differs");
    assert_eq!(home.metadata("/maps/far").await.unwrap().size, numbers(14_300).len() as u64);
}

/// The source is down, so this takes seconds.
pub(super) async fn assert_unfetched(home: &Fs) {
    let error = home.read("/maps/far").await.map(|bytes| bytes.len()).unwrap_err();
    assert_eq!(error.errno(), libc::EIO, "{error}");
}

async fn assert_arrives(home: &Fs, path: &str, last: u32) {
    let expected = numbers(last);
    until(path, async || home.read(path).await.is_ok_and(|bytes| bytes == expected)).await;
}

pub(super) async fn assert_usable(home: &Fs, source: &Fs) {
    assert_arrives(home, "/maps/far", 14_300).await;

    source.write("/maps/kept", numbers(14_400)).await.unwrap();
    source.write("/maps/new", numbers(14_500)).await.unwrap();
    assert_arrives(home, "/maps/kept", 14_400).await;
    assert_arrives(home, "/maps/new", 14_500).await;

    let status = home.client().volume("maps").await.unwrap().lazy_status().await.unwrap().expect("a lazy mirror");
    assert_eq!(status.kept.len(), 1, "{status:?}");
}
