//! `weft cluster status`: prints the cluster's state and the problems that [`weft_client::health`] finds in it.

pub(super) mod json;
#[cfg(test)]
mod tests;
pub(super) mod text;

use weft_client::health;

use crate::args::ConnectArgs;
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::output;

/// Prints the status. Succeeds even if the cluster is unhealthy.
pub(crate) async fn run(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let state = health::gather(&client).await.doing("fetch the cluster map")?;
    let health = health::judge(&state);

    if json {
        output::json(&json::StatusJson::new(&state, &health))?;
    } else {
        output::bytes(text::render(&state, &health).as_bytes())?;
    }
    close(&client).await
}
