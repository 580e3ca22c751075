//! A proposal to move a protected alias, among the requests.

use std::collections::BTreeSet;

use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_dataops::governance::proposals::{Comparison, Proposal};
use weft_dataops::release::Release;

use crate::layout::number;
use crate::layout::url;

const MAX_METRICS: usize = 20;

/// What it asks for and, while it is pending, the metrics of both versions.
pub(super) async fn describe(fs: &Fs, proposal: &Proposal) -> Markup {
    let Proposal { request, alias, version, .. } = proposal;
    html! {
        a href={ (url("/releases", &request.path)) "?v=" (version) } { (request.path) }
        br; span.muted { "move @" (alias) " to version " (version) }
        @if request.state == "pending" {
            @match proposal.compare(fs).await {
                Ok(comparison) => (metrics(&comparison)),
                Err(error) => p.muted { (error) },
            }
        }
    }
}

fn metrics(Comparison { current, proposed, .. }: &Comparison) -> Markup {
    let names: BTreeSet<&String> = current.iter().chain([proposed]).flat_map(|each| each.info.metrics.keys()).collect();
    let value = |release: Option<&Release>, name: &str| {
        release.and_then(|release| release.info.metrics.get(name)).map_or("none".into(), |value| number(*value))
    };
    html! {
        dl {
            dt { "version" }
            dd {
                @match current { Some(current) => (current.info.version), None => "none" }
                " → " b { (proposed.info.version) }
            }
            @for name in names.iter().take(MAX_METRICS) {
                dt { (name) } dd { (value(current.as_ref(), name)) " → " b { (value(Some(proposed), name)) } }
            }
        }
    }
}
