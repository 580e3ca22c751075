//! The overview and the nodes. Both come from the monitor, so they work without a quorum.

use std::time::Duration;

use axum::Extension;
use axum::extract::{Form, State};
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::health::units::millis;
use weft_client::health::{self, ClusterState};
use weft_client::site::{Node, NodeStatus};
use weft_client::{DrainStatus, GroupId, NodeId, Whoami};

use crate::App;
use crate::auth::User;
use crate::chart::{Series, lines};
use crate::layout::{Page, bytes, csrf, hidden, table, tag, usage};
use crate::monitor::Rates;

/// The monitor's state as this user may see it, and whether the user administers the cluster.
async fn state_for(app: &App, user: &User) -> (ClusterState, bool) {
    let mut state = app.monitor.state().await;
    let mut is_admin = false;
    let mut seen = Vec::new();

    if let Some(client) = user.fs.as_ref().map(Fs::client) {
        let ask = async {
            seen = client.volumes().await?;
            match client.whoami().await? {
                Whoami::User(user) if user.is_cluster_admin() => {
                    state.users = client.users().await?;
                    is_admin = true;
                }
                whoami => is_admin = whoami == Whoami::Plain,
            }
            Ok::<_, weft_client::Error>(())
        };
        // Without a quorum the rest is all the more wanted.
        let _ = tokio::time::timeout(Duration::from_secs(1), ask).await;
    }

    state.map.volumes = seen;
    (state, is_admin)
}

pub(crate) async fn overview(State(app): State<App>, Extension(user): Extension<User>) -> Page {
    let (state, _) = state_for(&app, &user).await;
    let rates = app.monitor.rates();
    // Volumes that this user does not see count too.
    let hosts_may_fail = app.monitor.state().await.hosts_may_fail();

    let mut health = health::judge(&state);
    health.problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity()));

    let up = state.reports.len();
    let all = state.map.nodes.len();
    let (tone, verdict) = match state.leader(GroupId::SYSTEM) {
        None => ("bad", "Unavailable: there is no quorum"),
        Some(_) if health.is_healthy() => ("good", "Healthy"),
        Some(_) => ("warn", "Unhealthy"),
    };

    let sum = |of: fn(&weft_client::NodeReport) -> u64| state.reports.values().map(of).sum::<u64>();
    let total = sum(|node| node.total_bytes);
    let free = sum(|node| node.free_bytes);

    let series = |name, of: fn(&Rates) -> f64| Series { name, values: rates.iter().map(of).collect() };
    let throughput = [series("read", |at| at.read_bytes), series("written", |at| at.written_bytes)];
    let since = format!("{} ago", millis(rates.len() as u64 * 2000));
    let chart = |title, series: &[Series<'_>], unit| lines(title, series, Some(0.0), [&since, "now"], unit);

    let body = html! {
        section class={ "card verdict " (tone) } {
            h2 { (verdict) }
            p { "Cluster " b { (state.map.name) } ": " (up) " of " (all) " nodes answer." }
            p { "Hosts that may fail without an outage: " b { (hosts_may_fail) } }
            @if let Some(age_s) = state.backup_age_s() { p { "Last backup: " b { (millis(age_s * 1000)) " ago" } } }
            @if let Some(age_s) = state.backup_verified_age_s() {
                p { "All backup data last verified: " b { (millis(age_s * 1000)) " ago" } }
            }
            @if let Some(site) = state.standby_of() {
                p {
                    "A read-only standby of site " b { (site) } ": "
                    @if let Some(lag_s) = state.standby_lag_s() { "at most " (millis((lag_s + 1) * 1000)) " behind." }
                    @else { "no complete copy yet." }
                }
            }
            @for problems in health.problems.chunk_by(|a, b| a.remedy() == b.remedy()) {
                div.problem {
                    @for problem in problems {
                        p { (tag("warn", problem.severity().to_string())) " " (problem.to_string()) }
                    }
                    p.muted { "Next: " (problems[0].remedy()) }
                }
            }
        }
        div.grid {
            a.card.figure href="/nodes" { h3 { "Disks" } b { (usage(total.saturating_sub(free), total)) } }
            a.card.figure href="/nodes" { h3 { "Stored, with replicas" } b { (bytes(sum(|node| node.chunk_bytes))) } }
            a.card.figure href="/volumes" {
                h3 { "Volumes" } b { @if state.map.volumes.is_empty() { "–" } @else { (state.map.volumes.len()) } }
            }
        }
        div.grid {
            (chart("Throughput, with replicas", &throughput, |rate| bytes(rate as u64) + "/s"))
            (chart("Metadata operations", &[series("", |at| at.operations)], |rate| format!("{rate:.0}/s")))
            (chart("Their mean latency", &[series("", |at| at.latency_ms)], |ms| format!("{ms:.1} ms")))
        }
    };
    Page::new("/", "Overview", body).live()
}

fn status(state: &ClusterState, node: &Node) -> Markup {
    match node.status {
        _ if !state.reports.contains_key(&node.id) => tag("bad", "down"),
        NodeStatus::Failed => tag("bad", "disk failed"),
        _ if node.draining => match DrainStatus::new(&state.map, node, &state.reports) {
            drain if drain.safe => tag("", "drained"),
            drain => tag("warn", format!("draining, {} groups left", drain.pgs + drain.groups.len())),
        },
        NodeStatus::Away => tag("warn", "returning"),
        NodeStatus::Full | NodeStatus::Packed => tag("warn", "full"),
        NodeStatus::Up => tag("good", "up"),
    }
}

pub(crate) async fn nodes(State(app): State<App>, Extension(user): Extension<User>) -> Page {
    let (state, is_admin) = state_for(&app, &user).await;
    let rows = html! {
        @for node in &state.map.nodes { tr {
            th scope="row" { "Node " (node.id.0) br; span.muted { (node.addr) } }
            td { (status(&state, node)) }
            @if let Some(report) = state.reports.get(&node.id) {
                @let repair = report.chunk_health;
                @let leads = report.groups.iter().filter(|group| group.leader);
                td { (usage(report.total_bytes.saturating_sub(report.free_bytes), report.total_bytes)) }
                td { (report.version) }
                td { (millis(report.uptime_ms)) }
                td { (leads.map(|group| group.group.to_string()).collect::<Vec<_>>().join(", ")) }
                td {
                    @if repair.catch_up.groups > 0 {
                        (usage(repair.catch_up.done_bytes, repair.catch_up.done_bytes + repair.catch_up.bytes))
                    }
                    @else if repair.waiting > 0 { (repair.waiting) " damaged chunks" }
                    @else { span.muted { "nothing to do" } }
                }
            } @else { td.muted colspan="5" { "no answer" } }
            td { @if is_admin {
                form method="post" action="/nodes/drain"
                    data-confirm=[(!node.draining).then_some("Move all data off this node?")] {
                    (csrf(&user.session)) (hidden("node", node.id.0)) (hidden("on", (!node.draining).to_string()))
                    button { @if node.draining { "Stop draining" } @else { "Drain" } }
                }
            } }
        } }
    };
    Page::new(
        "/nodes",
        "Nodes",
        table(&["Node", "State", "Disk", "Version", "Uptime", "Leads groups", "Repair", ""], rows),
    )
    .live()
}

#[derive(Deserialize)]
pub(crate) struct Drain {
    node: u32,
    on: bool,
}

pub(crate) async fn drain(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Form(Drain { node, on }): Form<Drain>,
) -> Redirect {
    let done = fs.client().drain_node(NodeId(node), on).await;
    user.after(
        done.map(|_| format!("Node {node} {}.", if on { "is being drained" } else { "takes data again" })),
        "/nodes",
    )
}
