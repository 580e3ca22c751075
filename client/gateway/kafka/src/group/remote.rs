//! Asks the gateways for the groups, whose files are closed to users. A gateway lists only those that the user may use.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::future::BoxFuture;
use kafka_protocol::messages::ApiKey;
use tokio::time::timeout;

use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::membership::{GATEWAYS, Member, Members};
use crate::producer::key::TemporaryKey;
use crate::producer::link::{Link, outcome};
use crate::status::{Summary, TopicOffsets};
use crate::topic::Topics;

const TIMEOUT: Duration = Duration::from_secs(15);

/// The groups of all gateways with this directory of shared state, by name.
pub(crate) fn ask_gateways<'a>(topics: &'a Topics, state: &'a Dir) -> BoxFuture<'a, Result<Vec<Summary>>> {
    Box::pin(async move {
        let members = Members::read(&state.child(GATEWAYS).await?, None).await?;
        if members.0.is_empty() {
            let why = "the groups' files are private, and no gateway is running: start one, or ask an administrator";
            return Err(Error::new(Code::CoordinatorNotAvailable, why));
        }

        let key = TemporaryKey::create(&topics.fs).await?;
        let groups = ask_all(&members, &key).await;
        let revoked = key.revoke(&topics.fs).await;

        let mut groups = groups?;
        groups.sort_by(|a, b| a.name.cmp(&b.name));
        revoked.map(|()| groups)
    })
}

async fn ask_all(members: &Members, key: &TemporaryKey) -> Result<Vec<Summary>> {
    let mut groups = Vec::new();
    for (_, gateway) in &members.0 {
        groups.extend(ask(gateway, key).await?);
    }
    Ok(groups)
}

async fn ask(gateway: &Member, key: &TemporaryKey) -> Result<Vec<Summary>> {
    let mut link = within(Link::connect(gateway)).await?;
    within(link.log_in(&key.id, &key.secret)).await?.map_err(|refusal| key.refused(refusal))?;

    let mut groups = Vec::new();
    for name in within(list(&mut link)).await?? {
        match within(describe(&mut link, name)).await? {
            Ok(group) => groups.push(group),
            // It has committed in another topic since the listing.
            Err(Code::GroupAuthorizationFailed) => {}
            Err(code) => return Err(code.into()),
        }
    }
    Ok(groups)
}

async fn list(link: &mut Link) -> io::Result<Result<Vec<String>, Code>> {
    let mut response = link.call(ApiKey::ListGroups, 0, &[]).await?;
    let listed = outcome(response.try_get_i16()?);

    let mut names = Vec::new();
    for _ in 0..response.try_get_i32()? {
        names.push(string(&mut response)?);
        let _protocol_type = string(&mut response)?;
    }
    Ok(listed.map(|()| names))
}

async fn describe(link: &mut Link, name: String) -> io::Result<Result<Summary, Code>> {
    let mut id: Vec<u8> = Vec::new();
    id.put_u16(name.len() as u16);
    id.put_slice(name.as_bytes());

    let one_group = [&1_i32.to_be_bytes()[..], &id[..]].concat();
    let mut response = link.call(ApiKey::DescribeGroups, 0, &one_group).await?;
    let _groups = response.try_get_i32()?;
    let described = outcome(response.try_get_i16()?);
    let _id = string(&mut response)?;
    let state = string(&mut response)?;
    let _protocol_type = string(&mut response)?;
    let _protocol = string(&mut response)?;
    let members = response.try_get_u32()? as usize;

    let all_topics = [&id[..], &(-1_i32).to_be_bytes()[..]].concat();
    let mut response = link.call(ApiKey::OffsetFetch, 2, &all_topics).await?;
    let offsets = parse_offsets(&mut response)?;
    let fetched = outcome(response.try_get_i16()?);

    Ok(described.and(fetched).map(|()| Summary { name, state, members, offsets }))
}

fn parse_offsets(response: &mut Bytes) -> io::Result<Vec<TopicOffsets>> {
    let mut topics = Vec::new();
    for _ in 0..response.try_get_i32()? {
        let mut topic = TopicOffsets { name: string(response)?, ..TopicOffsets::default() };
        for _ in 0..response.try_get_i32()? {
            let partition = response.try_get_i32()?;
            topic.committed.insert(partition, response.try_get_i64()?);
            let _note = string(response)?;
            let _code = response.try_get_i16()?;
        }
        topics.push(topic);
    }
    Ok(topics)
}

/// Null counts as empty.
fn string(response: &mut Bytes) -> io::Result<String> {
    let len = usize::try_from(response.try_get_i16()?).unwrap_or(0);
    if len > response.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(String::from_utf8_lossy(&response.split_to(len)).into_owned())
}

async fn within<T>(call: impl Future<Output = io::Result<T>>) -> Result<T> {
    let result = timeout(TIMEOUT, call).await.unwrap_or_else(|late| Err(late.into()));
    result.map_err(|error| Error::new(Code::RequestTimedOut, format!("a gateway cannot be reached: {error}")))
}
