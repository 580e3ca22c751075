//! `weft ui`.

use weft_client::fs::Fs;
use weft_client::{CredentialFile, process_cred};
use weft_console::{Options, Platform, SignIn};

use crate::args::{ConnectArgs, UiArgs};
use crate::connect;
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::output;

pub(crate) async fn run(to: &ConnectArgs, UiArgs { listen, streams, roots }: UiArgs) -> Result<(), Failure> {
    let mut platform = Platform::default();
    platform.roots = roots.roots()?;

    let addrs: Vec<_> = tokio::net::lookup_host(&listen).await.doing(format!("resolve {listen}"))?.collect();
    if addrs.iter().any(|addr| !addr.ip().is_loopback()) {
        let failure = Failure::usage(format!("{listen} is not loopback, and this console acts as you"));
        return Err(failure.hint("for a console that others share, run `weft gateway --ui ADDR`"));
    }

    let listener = tokio::net::TcpListener::bind(&addrs[..]).await.doing(format!("listen on {listen}"));
    let listener = listener.map_err(|failure| failure.hint("`--listen :0` picks a free port"))?;

    let credential = connect::credential(to)?.map(CredentialFile::reloading);
    let fs = Fs::new(
        until_interrupted(connect::connect_by(connect::connector(to, connect::options(to), credential.clone())))
            .await?,
        process_cred(),
    );

    let token = weft_console::new_token();
    let mut interrupts = Interrupts::take()?;
    output::line(format!("the console is at http://{}/?token={token}", listener.local_addr().doing("listen")?))?;

    let options = Options { sign_in: SignIn::Token(token), streams, hosts: Vec::new(), tls: None };
    weft_console::serve_with(fs.clone(), listener, options, platform, interrupts.next()).await;
    connect::close(fs.client()).await
}
