//! Volumes, their mirrors, and their tenants.

use axum::Extension;
use axum::extract::{Form, Path, Query};
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::health::units::millis;
use weft_client::mirrors::{DestinationState, State};
use weft_client::{Ino, Name, Refusal, Timestamp, site};
use weft_dataops::governance::{junctions, tenants};

use crate::auth::User;
use crate::error::Result;
use crate::layout::{Page, Paging, bytes, csrf, empty, table, tag, time, url, usage};
use crate::monitor::now_s;

async fn usable(fs: &Fs) -> Result<Vec<site::Volume>> {
    Ok(fs.client().volumes().await?.into_iter().filter(|volume| volume.is_live()).collect())
}

fn link(name: &str) -> Markup {
    html! { a href=(url("/volumes", name)) { (name) } }
}

pub(crate) async fn list(Extension(fs): Extension<Fs>, Query(paging): Query<Paging>) -> Result {
    let all = usable(&fs).await?;
    let mut rows = Vec::new();
    let names = tenants::Names::fetch(fs.client(), &Vec::from_iter(all.iter().map(|volume| volume.tenant.0))).await;

    for volume in paging.of(&all) {
        let used = fs.client().volume_by_id(volume.id).await?.usage().await?;
        rows.push(html! { tr {
            th scope="row" { (link(&volume.name)) @if used.cloned.is_some() { " " (tag("", "clone")) } }
            td { @if volume.tenant.0 != 0 { (names.of(volume.tenant.0)) } }
            td { (usage(used.live.bytes, used.live.max_bytes)) }
            td { (used.live.inodes) } td { (volume.replication) } td { (used.snapshots) } td { (used.clones.len()) }
        } });
    }

    let head = ["Volume", "Tenant", "Used", "Files", "Replicas", "Snapshots", "Clones"];
    let body = html! { (table(&head, html! { @for row in rows { (row) } })) (paging.links(all.len(), None)) };
    Ok(Page::new("/volumes", "Volumes", body))
}

pub(crate) async fn show(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Path(name): Path<String>,
    Query(paging): Query<Paging>,
) -> Result {
    let volume = fs.client().volume(&name).await?;
    let all = usable(&fs).await?;
    let used = volume.usage().await?;
    let mut snapshots = volume.snapshots(fs.cred()).await?;
    snapshots.reverse();
    let storage = volume.storage_usage().await?;
    let rights = volume.write_rights(fs.cred(), Ino::ROOT).await?;

    let root =
        junctions::prefixes(&fs, [volume.id()].into()).await?.remove(&volume.id()).filter(|root| !root.ends_with(':'));
    let origin = used.cloned.as_ref().and_then(|of| Some((of, all.iter().find(|origin| origin.id == of.volume)?)));

    let rows = html! {
        @for snapshot in paging.of(&snapshots) { tr {
            @let name = snapshot.name.to_string();
            th scope="row" {
                @if let Some(root) = &root {
                    a href=(url("/files", format!("{root}/.snapshot/{name}"))) { (name) }
                } @else {
                    (name)
                }
                @if snapshot.protected { " " (tag("", "protected")) }
            }
            td { (time(snapshot.made.secs)) } td { (bytes(snapshot.bytes)) }
            td {
                @for clone in all.iter().filter(|clone| used.clones.contains(&(clone.id, snapshot.epoch))) {
                    (link(&clone.name)) " "
                }
            }
        } }
    };

    let body = html! {
        @if let Some(root) = &root { p { a href=(url("/files", root)) { "Browse its files" } } }
        @if let Some((of, origin)) = origin {
            p { "A clone of " (link(&origin.name)) "@" (of.snapshot.to_string()) "." }
        }
        div.grid {
            div.card.figure { h3 { "Used" } b { (usage(used.live.bytes, used.live.max_bytes)) } }
            div.card.figure {
                h3 { "Files" }
                b { (used.live.inodes) @if used.live.max_inodes > 0 { span.muted { " of " (used.live.max_inodes) } } }
            }
            div.card.figure { h3 { "Kept by snapshots" } b { (bytes(used.kept_bytes)) } }
            @if let Some(storage) = &storage {
                div.card.figure { h3 { "On the cluster's disks" } b { (bytes(storage.local_bytes)) } }
                div.card.figure {
                    h3 { @if let Some(tier) = &storage.tier { "In tier " (tier) } @else { "At the source" } }
                    b { (bytes(storage.external_bytes)) }
                }
            }
        }
        @if let Some(storage) = storage.as_ref().filter(|storage| storage.left_bytes > 0) {
            p { (bytes(storage.left_bytes)) " left to move" @if let Some(why) = &storage.trouble { ": " (why) } }
        }
        h2 { "Snapshots" }
        @if rights.is_mutable && rights.is_owner { form.row method="post" {
            (csrf(&user.session)) label { "Name" input name="name" required; } button.primary { "Take a snapshot" }
        } }
        @if snapshots.is_empty() { (empty("It has no snapshots.", &format!("weft snapshot create {name}@NAME"))) }
        @else { (table(&["Snapshot", "Taken", "Size", "Clones"], rows)) (paging.links(snapshots.len(), None)) }
    };
    Ok(Page::new("/volumes", format!("Volume {name}"), body))
}

#[derive(Deserialize)]
pub(crate) struct NewSnapshot {
    name: String,
}

pub(crate) async fn snapshot(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Path(volume): Path<String>,
    Form(new): Form<NewSnapshot>,
) -> Redirect {
    let take = async {
        let name = Name::parse(new.name.trim().as_bytes().to_vec())?;
        fs.client().volume(&volume).await?.take_snapshot(fs.cred(), name, &[]).await
    };
    user.after(take.await.map(|taken| format!("Took the snapshot {}.", taken.name)), &url("/volumes", &volume))
}

fn mirror_row(volume: &str, target: &DestinationState) -> Markup {
    let state = match target.state {
        State::Running if target.trouble.is_some() => tag("warn", "waiting"),
        State::Running => tag("good", "running"),
        State::Paused => tag("warn", "paused"),
        State::Ending => tag("", "ending"),
        State::Promoted(_) => tag("", "promoted"),
    };
    let lag = millis(target.lag_s(Timestamp { secs: now_s(), nanos: 0 }) * 1000);
    html! { tr {
        th scope="row" { (link(volume)) } td { "from " (target.site_name) ":" (target.volume) } td { (state) }
        td { @if target.base.id == 0 { "initial sync" } @else if target.follows() { "at most " (lag) } }
        td.wrap { @if let Some(trouble) = &target.trouble { (trouble.why) } }
    } }
}

fn site_row(site: &weft_client::fleet::Site) -> Markup {
    html! { tr {
        th scope="row" { (site.name) @if site.is_subscribed { " " (tag("", "subscribed")) } }
        td { @if let Some(heard) = site.heard { (time(heard)) } @else { span.muted { "never" } } }
        td { @if let Some(lag_s) = site.lag_s() { "at most " (millis(lag_s.saturating_mul(1000))) } }
        td.wrap { @for kept in site.kept_in_words() { div { code { (kept) } } } }
        td.wrap { @if let Some(why) = site.first_trouble() { (tag("warn", "waiting")) " " (why) } }
    } }
}

pub(crate) async fn sites(Extension(fs): Extension<Fs>, Query(paging): Query<Paging>) -> Result {
    let client = fs.client();
    let has_fleet = !client.cluster_map().peers.is_empty() && client.sees_lazy_mirrors().await?;
    let fleet = if has_fleet { client.fleet(Timestamp { secs: now_s(), nanos: 0 }).await? } else { Vec::new() };
    let has_reported = |volume: &str, site| {
        let mirrors = fleet.iter().filter(|known| known.id == site).flat_map(|known| &known.mirrors);
        mirrors.filter(|mirror| mirror.lag_s.is_some()).any(|mirror| mirror.volume == volume)
    };

    let mut rows = Vec::new();
    for volume in usable(&fs).await? {
        let state = match async { fs.client().volume_by_id(volume.id).await?.mirror_state(fs.cred()).await }.await {
            Err(error) if matches!(error.refusal(), Some(Refusal::Denied | Refusal::NoVolume { .. })) => continue,
            state => state?,
        };
        rows.extend(state.target.iter().map(|target| mirror_row(&volume.name, target)));

        rows.extend(state.followers.iter().filter(|follower| !has_reported(&volume.name, follower.site)).map(
            |follower| {
                html! { tr {
                    th scope="row" { (link(&volume.name)) }
                    td { "to " (follower.site_name) ":" (follower.volume) } td { (tag("", "mirrored")) }
                    td.muted { "known there" } td { "last heard " (time(follower.heard.secs)) }
                } }
            },
        ));
    }

    let body = html! {
        @if !fleet.is_empty() {
            (table(&["Site", "Last contact", "Lag", "Kept there", "Note"], html! { @for site in &fleet { (site_row(site)) } }))
            @if !rows.is_empty() { h2 { "Mirrors" } }
        }
        @if rows.is_empty() && fleet.is_empty() {
            (empty("No volume is mirrored to or from another site.", "weft mirror create --from SITE:VOLUME --to NAME"))
        }
        @else if !rows.is_empty() {
            (table(&["Volume", "Mirror", "State", "Lag", "Note"], html! { @for row in paging.of(&rows) { (row) } }))
            (paging.links(rows.len(), None))
        }
    };
    Ok(Page::new("/sites", "Sites", body).live())
}

pub(crate) async fn tenants(Extension(fs): Extension<Fs>, Query(paging): Query<Paging>) -> Result {
    let all = tenants::list(fs.client()).await?;
    let mut shown = Vec::new();
    for tenant in paging.of(&all) {
        shown.push(tenants::usage(fs.client(), tenant.clone()).await?);
    }

    let weights: u32 = all.iter().map(|tenant| tenant.weight).sum();
    let rows = html! {
        @for each in &shown { tr {
            @let tenant = &each.tenant;
            th scope="row" { (tenant.name) }
            td { (usage(each.used_bytes, tenant.bytes.unwrap_or(0))) }
            td {
                (tenant.weight) @if all.len() > 1 {
                    span.muted { " · " (100 * tenant.weight / weights) "% if all of these compete" }
                }
            }
            td {
                @if let Some(rate) = tenant.max_bandwidth { (bytes(rate)) "/s " }
                @if let Some(ops) = tenant.max_ops { (ops) " ops/s" }
            }
            td.wrap { @for volume in &each.volumes { (link(&volume.name)) " " } }
        } }
    };

    let body = html! {
        @if all.is_empty() { (empty("There are no tenants.", "weft tenant create NAME --bytes 1T --weight 2")) }
        @else { (table(&["Tenant", "Used", "Weight", "Limits", "Volumes"], rows)) (paging.links(all.len(), None)) }
    };
    Ok(Page::new("/tenants", "Tenants", body))
}
