//! `weft login` and `weft logout`.

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use weft_client::sign_in::CredentialRequest;
use weft_client::{Context, Contexts, Selection, Timestamp};
use weft_oidc::login::{Admission, Gateway};

use super::job_login;
use crate::args::{ConnectArgs, LoginArgs};
use crate::connect;
use crate::failure::{Doing, Failure};
use crate::logins::Login;
use crate::{human, output};

/// The longest name that a context gets from its cluster.
const MAX_STEM_BYTES: usize = 48;
const MAX_CODE_BYTES: u64 = 8 << 10;

impl From<weft_oidc::Error> for Failure {
    fn from(error: weft_oidc::Error) -> Failure {
        Failure::new(format!("sign in: {error}"))
    }
}

pub(crate) async fn login(to: &ConnectArgs, args: LoginArgs) -> Result<(), Failure> {
    if args.renew {
        return job_login::renew(to.context.as_deref().unwrap_or_default(), false).await;
    }

    let named = to.context.as_deref();
    let (known, mut login) = plan(&Contexts::load()?, named, &args)?;
    let gateway = Gateway::new(weft_oidc::parse_url(&login.url)?, login.ca_cert.as_deref())?;
    let request = CredentialRequest::new(args.key_type.into()).doing("generate a key")?;

    let public_key = request.public_key();
    let Admission { user, groups, certificate, cluster, nodes, endpoints, .. } = match &login.token_file {
        Some(file) => job_login::exchange(&gateway, file, public_key, Duration::from_secs(to.timeout)).await?,
        None if args.console => through_console(&gateway, public_key).await?,
        None => by_any_flow(&gateway, public_key).await?,
    };

    let credential = request.complete(certificate);
    login.endpoints = endpoints;
    login.user.clone_from(&user);
    let mut context = Context::default();
    context.connect = if to.typed.connect { to.connect.clone() } else { nodes };

    let mut name = String::new();
    let mut is_current = true;
    Contexts::update(|all| {
        // Another login may have made the context meanwhile.
        let known = plan(all, named, &args)?.0.filter(|_| args.url.is_some()).or(known);
        name = known.unwrap_or_else(|| unused_name(all, &cluster));
        job_login::check_unused(all, &name, &login)?;
        if let Some(Err(failure)) = all.current().map(|current| job_login::check_unused(all, current, &login)) {
            named.ok_or(failure)?;
            is_current = false;
        }

        context.credential = Some(login.store(&name, &credential)?);
        all.insert(&name, context.clone())?;
        if is_current {
            all.set_current(Some(&name))?;
        }
        Ok::<_, Failure>(())
    })?;

    if let Some(path) = context.credential.as_ref().filter(|_| login.token_file.is_some() && !args.foreground) {
        job_login::renew_in_background(&name, path)?;
    }

    let until = human::time(Timestamp { secs: credential.until, nanos: 0 });
    let renewal = if login.token_file.is_some() { ", which is renewed" } else { "" };
    let usage = if is_current { format!("the current context is {name}") } else { format!("set WEFT_CONTEXT={name}") };
    output::done(
        args.json,
        json!({
            "user": user,
            "groups": groups,
            "context": name,
            "credential": context.credential,
            "expires_at": credential.until,
        }),
        format!("signed in as {user} until {until}{renewal}; {usage}"),
    )?;

    let is_selected =
        [Selection::Current, Selection::Named(name.clone())].contains(&Selection::from_env_or(None, false));
    if !is_selected || std::env::var_os("WEFT_CREDENTIAL").is_some() {
        output::note("WEFT_CONTEXT, WEFT_CONNECT or WEFT_CREDENTIAL is set, and takes precedence: unset it");
    }
    check_reachable(to, &context).await?;
    if args.foreground { job_login::renew(&name, true).await } else { Ok(()) }
}

/// Prefers the device flow, in which the person copies nothing.
async fn by_any_flow(gateway: &Gateway, public_key: &[u8]) -> Result<Admission, Failure> {
    let result = match gateway.begin().await {
        Ok(code) => {
            output::note(format!("open {} and confirm the code {}", code.link(), code.user_code()));
            gateway.wait(&code, public_key).await
        }
        Err(error @ weft_oidc::Error::Unavailable { .. }) => {
            let hint = "give the address of the console, as a browser that has it open shows it";
            return Err(Failure::from(error).hint(hint));
        }
        Err(error) => Err(error),
    };

    match result {
        Err(weft_oidc::Error::NoDeviceFlow(why)) => {
            output::note(format!("signing in through the console, since the device flow failed ({why})"));
            through_console(gateway, public_key).await
        }
        result => result.map_err(Failure::from),
    }
}

async fn through_console(gateway: &Gateway, public_key: &[u8]) -> Result<Admission, Failure> {
    let login = gateway.begin_in_console().await?;
    output::note(format!("open {} and paste here the code that it shows", login.link));

    let mut input = BufReader::new(tokio::io::stdin().take(MAX_CODE_BYTES));
    let mut code = String::new();
    while code.trim().is_empty() {
        if input.read_line(&mut code).await.doing("read the code")? == 0 {
            return Err(Failure::new("standard input ended without a code").hint("run `weft login` in a terminal"));
        }
    }

    Ok(gateway.redeem(login, code.trim(), public_key).await?)
}

pub(crate) fn logout(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let mut name = String::new();
    Contexts::update(|all| {
        name = selected(all, to.context.as_deref()).ok_or_else(|| Failure::new("you are not signed in"))?;
        let credential = all.get(&name)?.credential.clone().filter(|path| Login::of(path).is_some());
        let credential = credential.ok_or_else(|| {
            Failure::new(format!("context {name} does not come from `weft login`")).hint("name another with --context")
        })?;

        Login::remove(&credential)?;
        Ok::<_, Failure>(all.remove(&name)?)
    })?;

    let text =
        format!("deleted context {name} and its credential; running mounts and your keys work while a sign-in lasts");
    output::done(json, json!({ "context": name }), text)
}

/// The context that commands use now.
fn selected(contexts: &Contexts, named: Option<&str>) -> Option<String> {
    match Selection::from_env_or(named, false) {
        Selection::Named(name) => Some(name),
        Selection::Current | Selection::Addresses => contexts.current().map(String::from),
    }
}

/// Where to sign in, and the context to write, unless a new one is to be named after the cluster.
fn plan(contexts: &Contexts, named: Option<&str>, args: &LoginArgs) -> Result<(Option<String>, Login), Failure> {
    let url = args.url.as_ref().map(|url| url.origin().ascii_serialization());
    let is_same = |name: &&str| Login::of_context(contexts, name).is_some_and(|login| Some(login.url) == url);
    let name = match (named, &url) {
        (Some(name), _) => Some(name.trim().into()),
        (None, Some(_)) => {
            contexts.current().into_iter().chain(contexts.iter().map(|(name, _)| name)).find(is_same).map(String::from)
        }
        (None, None) => selected(contexts, None),
    };

    let former = name.as_ref().and_then(|name| Login::of_context(contexts, name));
    let url = url.or_else(|| Some(former.as_ref()?.url.clone())).ok_or_else(|| {
        Failure::usage("there is no earlier login to repeat").hint("give the console's address: weft login URL")
    })?;

    if let Some(name) = name.as_ref().filter(|_| former.is_none()) {
        if contexts.get(name).is_ok() {
            let failure = Failure::new(format!("context {name} exists, and does not come from `weft login`"));
            return Err(failure.hint("choose another name with --context"));
        }
        // Refuse a bad name before the person signs in.
        Contexts::default().insert(name, Context::default())?;
    }

    let given = args.ca_cert.as_ref().map(std::path::absolute).transpose().doing("find the CA certificate")?;
    let former = former.filter(|former| former.url == url);
    let ca_cert = given.or_else(|| former.as_ref()?.ca_cert.clone());

    let given = args.token_file.as_ref().map(std::path::absolute).transpose().doing("find the token")?;
    if given.as_ref().is_some_and(|path| path.metadata().is_ok_and(|about| !about.is_file())) {
        return Err(Failure::usage("--token-file must be a regular file, which each renewal reads again"));
    }
    // A bare `weft login` repeats the last one.
    let token_file = given.or_else(|| former.filter(|_| args.url.is_none() && !args.console)?.token_file);
    let is_p256 = weft_client::KeyType::from(args.key_type) == weft_client::KeyType::P256;
    Ok((name, Login { url, ca_cert, endpoints: Default::default(), user: String::new(), token_file, is_p256 }))
}

fn unused_name(contexts: &Contexts, cluster: &str) -> String {
    let letters = cluster.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let mut stem = letters.trim_start_matches(|letter: char| !letter.is_ascii_lowercase()).to_string();
    stem.truncate(MAX_STEM_BYTES);
    if stem.is_empty() {
        stem = "weft".into();
    }

    let mut names = [stem.clone()].into_iter().chain((2..).map(|nth| format!("{stem}-{nth}")));
    names.find(|name| contexts.get(name).is_err()).expect("the names do not end")
}

/// A console behind a proxy can be reachable where the nodes are not.
async fn check_reachable(to: &ConnectArgs, context: &Context) -> Result<(), Failure> {
    let credential = context.credential.as_deref().map(connect::load_credential).transpose()?;
    let mut options = connect::options(to);
    options.addrs.clone_from(&context.connect);

    match connect::connect_by(connect::connector(to, options, credential)).await {
        Ok(client) => connect::close(&client).await,
        Err(failure) => Err(failure.hint("you are signed in, but this machine must also reach the cluster's nodes")),
    }
}
