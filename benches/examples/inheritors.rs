//! Imitates runs and versions that inherit a policy, for `benches/large`: `inheritors POLICY VERSION_DIR TOP COUNT`.
//!
//! Number `n` is the empty directory `TOP/{n / 100}/{n}`. The variables of `weft` name the cluster.

use std::error::Error;

use futures::{TryStreamExt, stream};
use weft_client::fs::Fs;
use weft_client::inheritance::Inherited;
use weft_client::{Connector, Name, process_cred};

const PER_PARENT: usize = 100;
/// One in this many stands for a version, and the others for runs.
const VERSION_INTERVAL: usize = 10;
const CONCURRENCY: usize = 64;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

struct Fill<'a> {
    fs: Fs,
    policy: &'a str,
    /// The directory of the version that all are derived from.
    input: &'a str,
    top: &'a str,
    count: usize,
}

impl Fill<'_> {
    async fn parent(&self, first: usize) -> Result<()> {
        let cred = self.fs.cred();
        let path = format!("{}/{}", self.top, first / PER_PARENT);
        self.fs.create_dir_all(&path).await?;
        let parent = self.fs.locate(&path).await?;
        let input = self.fs.locate(self.input).await?;

        for number in first..self.count.min(first + PER_PARENT) {
            let dir = parent.volume.mkdir(cred, parent.found.ino, Name::parse(number.to_string())?, 0o755).await?;
            parent.volume.inherit(cred, dir.ino, vec![Inherited::new(self.policy, self.input)]).await?;
            if number % VERSION_INTERVAL == 1 {
                input.volume.add_dependent(cred, input.found.ino, &format!("{path}@{number}")).await?;
            }
        }
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [policy, input, top, count] = &args[..] else {
        return Err("usage: inheritors POLICY VERSION_DIR TOP COUNT".into());
    };

    let client = Connector::from_env_or(None, None)?.connect().await?;
    let fill = Fill { fs: Fs::new(client, process_cred()), policy, input, top, count: count.parse()? };

    let firsts = stream::iter((0..fill.count).step_by(PER_PARENT).map(Ok));
    firsts.try_for_each_concurrent(CONCURRENCY, |first| fill.parent(first)).await?;
    Ok(fill.fs.client().close().await?)
}
