//! `weft context`: named connections.

use serde_json::json;
use weft_client::{Context, ContextError, Contexts, Selection};

use crate::args::{ConnectArgs, ContextCommand};
use crate::connect::credential;
use crate::failure::{Doing, Failure};
use crate::output;
use crate::table::{Align, Table};

impl From<ContextError> for Failure {
    fn from(error: ContextError) -> Failure {
        match error {
            ContextError::Name(_) => Failure::usage(error.to_string()),
            _ => Failure::new(error.to_string()),
        }
    }
}

/// With `json`, each command prints the contexts as they are afterwards.
pub(crate) fn run(to: &ConnectArgs, command: ContextCommand, json: bool) -> Result<(), Failure> {
    let done = match command {
        ContextCommand::Add { name, replace } => add(to, &name, replace)?,
        ContextCommand::Use { name, .. } => {
            Contexts::update(|all| all.set_current(name.as_deref()))?;
            if Selection::from_env_or(None, false) != Selection::Current {
                output::note("WEFT_CONTEXT or WEFT_CONNECT is set, and takes precedence: unset it");
            }
            name.map_or("there is no current context".into(), |name| format!("the current context is {name}"))
        }
        ContextCommand::Remove { name } => {
            Contexts::update(|all| all.remove(&name))?;
            format!("removed context {name}")
        }
        ContextCommand::List => return list(json),
    };
    if json { list(true) } else { output::line(done) }
}

fn add(to: &ConnectArgs, name: &str, replace: bool) -> Result<String, Failure> {
    if !to.typed.connect {
        return Err(Failure::usage("a context needs the addresses of its nodes").hint("add --connect HOST:PORT,.."));
    }

    let mut context = Context::default();
    context.connect.clone_from(&to.connect);
    if let Some(path) = to.credential.as_ref().filter(|_| to.typed.credential) {
        // Report an unusable file now, and not at the first use.
        credential(to)?;
        context.credential = Some(std::path::absolute(path).doing(format!("find {}", path.display()))?);
    }
    context.credential_group_readable = to.credential_group_readable;

    Contexts::update(|all| match all.get(name) {
        Ok(_) if !replace => Err(Failure::new(format!("context {name} exists")).hint("add --replace to change it")),
        _ => Ok(all.insert(name, context)?),
    })?;
    Ok(format!("saved context {name}; `weft context use {name}` makes it the default"))
}

fn list(json: bool) -> Result<(), Failure> {
    let all = Contexts::load()?;
    let is_current = |name| all.current() == Some(name);

    if json {
        let object = |(name, Context { connect, credential, .. }): (_, &Context)| json!({ "name": name, "current": is_current(name), "connect": connect, "credential": credential });
        return output::exact_json(&all.iter().map(object).collect::<Vec<_>>());
    }
    if all.iter().next().is_none() {
        output::note("no contexts; create one with `weft context add NAME --connect HOST:PORT`");
        return Ok(());
    }

    let mut table = Table::new(["NAME", "CURRENT", "NODES", "CREDENTIAL"].map(|name| (name, Align::Left)));
    for (name, context) in all.iter() {
        let credential = context.credential.as_ref().map_or("(default)".into(), |path| path.display().to_string());
        let current = if is_current(name) { "yes" } else { "" };
        table.row([name.into(), current.into(), context.connect.join(","), credential]);
    }
    output::bytes(table.render().as_bytes())
}
