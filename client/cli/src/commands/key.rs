//! `weft key`.

use serde_json::json;
use weft_client::{AccessKey, Client, CredentialFile, KeyDetails, KeyOptions, Refusal, Timestamp};

use crate::args::{ConnectArgs, KeyCommand};
use crate::connect::{close, connect, credential};
use crate::failure::{Doing, Failure};
use crate::logins::Login;
use crate::table::{Align, Table};
use crate::{human, output, system};

/// How a new key is printed.
enum Format {
    Text,
    Json,
    Variables,
}

pub(crate) async fn run(to: &ConnectArgs, command: KeyCommand, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    match command {
        KeyCommand::Create { user, lifetime, label, env } => {
            let mut options = KeyOptions::default();
            options.user = user;
            options.lifetime = lifetime;
            options.label = label.unwrap_or_default().trim().into();

            let format = match (json, env) {
                (true, _) => Format::Json,
                (false, true) => Format::Variables,
                (false, false) => Format::Text,
            };
            create(&client, credential(to)?, options, format).await?;
        }
        KeyCommand::List => list(&client, json).await?,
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

async fn create(
    client: &Client,
    credential: Option<CredentialFile>,
    mut options: KeyOptions,
    format: Format,
) -> Result<(), Failure> {
    let sign_in = credential.filter(|file| file.is_from_sign_in() && options.user.is_none());
    let sign_in_ends = sign_in.as_ref().map(|file| file.credential().until);
    if options.lifetime.is_none() {
        options.not_after = sign_in_ends;
    }
    let (details, secret) = client.create_access_key_with(&system::cred(), options).await.doing("create a key")?;

    let key = &details.key;
    match format {
        Format::Json => {
            let mut shown = describe_details(&details);
            shown["secret_key"] = secret.into();
            return output::json(&shown);
        }
        Format::Variables => {
            let login = sign_in.as_ref().and_then(|file| Login::of(file.path()));
            let settings = login.map(|login| login.endpoints).unwrap_or_default().settings(&key.id, &secret);
            for each in settings.iter().filter(|each| each.is_shell) {
                output::line(&each.text)?;
                if !each.has_address {
                    output::note(format!("the address of {} is not known here: set its variable yourself", each.title));
                }
            }
        }
        Format::Text => {
            output::line(format!("access_key  {}\nsecret_key  {secret}", key.id))?;
            output::note(format!("it acts as uid {}; the secret is not shown again", key.cred.uid));
        }
    }

    if let Some(expires) = details.expires {
        let why = match sign_in_ends {
            Some(ends) if ends == expires => ", with your sign-in; a longer job needs --for, or a service user".into(),
            Some(ends) if ends < expires => {
                format!(", and works only while you are signed in: run `weft login` before {}", time(ends))
            }
            _ => String::new(),
        };
        output::note(format!("the key expires at {}{why}", time(expires)));
    }
    Ok(())
}

async fn list(client: &Client, json: bool) -> Result<(), Failure> {
    let mut keys = client.access_key_details().await.doing("list the keys")?;
    keys.sort_by_key(|details| (details.key.user.clone(), details.key.created));
    if json {
        return output::json(&keys.iter().map(describe_details).collect::<Vec<_>>());
    }

    let mut table = Table::new([
        ("ACCESS KEY", Align::Left),
        ("USER", Align::Left),
        ("UID", Align::Right),
        ("CREATED", Align::Left),
        ("EXPIRES", Align::Left),
        ("LAST USED", Align::Left),
        ("LABEL", Align::Left),
    ]);
    let or_never = |secs: Option<i64>| secs.map_or("never".into(), time);
    for KeyDetails { key, label, expires, last_used, .. } in keys {
        let uid = key.cred.uid.to_string();
        let label = label.replace(char::is_control, " ");
        table.row([key.id, key.user, uid, time(key.created), or_never(expires), or_never(last_used), label]);
    }

    output::bytes(table.render().as_bytes())
}

fn time(secs: i64) -> String {
    human::time(Timestamp { secs, nanos: 0 })
}

fn describe(key: &AccessKey) -> serde_json::Value {
    json!({ "access_key": key.id, "user": key.user, "uid": key.cred.uid, "gid": key.cred.gid, "created": key.created })
}

fn describe_details(details: &KeyDetails) -> serde_json::Value {
    let mut shown = describe(&details.key);
    shown["label"] = details.label.clone().into();
    shown["expires_at"] = details.expires.into();
    shown["made_with"] = details.parent.clone().into();
    shown["last_used_at"] = details.last_used.into();
    shown
}
