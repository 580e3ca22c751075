//! Confirmation of irreversible commands.

use std::io::IsTerminal;

use tokio::io::AsyncBufReadExt;

use crate::failure::{Doing, Failure};
use crate::output;

/// Describes the consequence (`means`) and asks the user to type `name`. Fails without a terminal, where `--yes` is
/// required.
pub(crate) async fn typed(doing: &str, means: &str, name: &str) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(format!("{doing}: {means}")).hint("confirm with --yes"));
    }
    output::note(format!("{doing}: {means}. Type the name to confirm:"));
    let mut typed = String::new();
    tokio::io::BufReader::new(tokio::io::stdin()).read_line(&mut typed).await.doing(doing)?;
    if typed.trim() == name { Ok(()) } else { Err(Failure::new(format!("{doing}: cancelled"))) }
}
