//! `weft key`.

use serde_json::json;
use weft_client::{AccessKey, Refusal, Timestamp};

use crate::args::{ConnectArgs, KeyCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::table::{Align, Table};
use crate::{human, output, system};

pub(crate) async fn run(to: &ConnectArgs, command: KeyCommand, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    match command {
        KeyCommand::Create { user } => {
            let (key, secret) =
                client.create_access_key(&system::cred(), user.as_deref()).await.doing("create a key")?;
            if json {
                let mut shown = describe(&key);
                shown["secret_key"] = secret.into();
                output::json(&shown)?;
            } else {
                output::line(format!("access_key  {}\nsecret_key  {secret}", key.id))?;
                output::note(format!("it acts as uid {}; the secret is not shown again", key.cred.uid));
            }
        }
        KeyCommand::List => {
            let mut keys = client.access_keys().await.doing("list the keys")?;
            keys.sort_by_key(|key| (key.user.clone(), key.created));
            let mut table = Table::new([
                ("ACCESS KEY", Align::Left),
                ("USER", Align::Left),
                ("UID", Align::Right),
                ("CREATED", Align::Left),
            ]);
            for AccessKey { id, user, cred, created } in keys.iter().cloned() {
                table.row([id, user, cred.uid.to_string(), human::time(Timestamp { secs: created, nanos: 0 })]);
            }
            if json {
                output::json(&keys.iter().map(describe).collect::<Vec<_>>())
            } else {
                output::bytes(table.render().as_bytes())
            }?;
        }
        KeyCommand::Revoke { key } => match client.revoke_access_key(key.trim()).await {
            Err(error) if error.refusal() == Some(&Refusal::NoEntry) => {
                return Err(Failure::new(format!("there is no key {key} that you may revoke"))
                    .hint("`weft key list` lists the keys"));
            }
            revoked if json => output::json(&describe(&revoked.doing("revoke the key")?))?,
            revoked => output::line(format!("revoked {}", revoked.doing("revoke the key")?.id))?,
        },
    }
    close(&client).await
}

fn describe(key: &AccessKey) -> serde_json::Value {
    json!({ "access_key": key.id, "user": key.user, "uid": key.cred.uid, "gid": key.cred.gid, "created": key.created })
}
