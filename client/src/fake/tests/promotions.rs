//! Writers by path during a rollback, and the settings that stay with a name.

use bytes::Bytes;
use tokio::io::AsyncWriteExt;
use weft_core::refusal::errno::ESTALE;

use super::files::name;
use super::model::run;
use crate::fake::Fake;
use crate::fs::Fs;
use crate::releases::HeldReleases;
use crate::{
    Client, Cred, Error, Expect, Ino, Reason, Schedule, SetAttr, Snapshot, Source, Switch, Volume, XattrMode, XattrName,
};

/// The volume `team` with the directory `old`, and a snapshot of it.
struct Team {
    admin: Client,
    /// Of another client.
    writer: Fs,
    volume: Volume,
    snapshot: Snapshot,
}

impl Team {
    async fn start(fake: &Fake, leases: bool) -> Team {
        let admin = fake.client().await;
        let volume = admin.create_volume("team", 2, Some(b"/team")).await.unwrap();
        volume.mkdir(&Cred::root(), Ino::ROOT, name("old"), 0o755).await.unwrap();
        let snapshot = volume.take_snapshot(&Cred::root(), name("s"), &[]).await.unwrap();

        let client = fake.client_with(|options| (options.read_leases, options.write_leases) = (leases, leases)).await;
        Team { admin, writer: Fs::new(client, Cred::root()), volume, snapshot }
    }

    /// Returns the administrator's view.
    async fn roll_back(&self) -> Fs {
        self.admin.roll_back(&self.volume, &self.snapshot, "kept", Some(b"/kept")).await.unwrap();
        Fs::new(self.admin.clone(), Cred::root())
    }
}

#[test]
fn a_write_by_path_goes_to_the_new_volume_as_soon_as_a_rollback_has_returned() {
    run(async {
        for leases in [false, true] {
            let fake = Fake::new(140);
            let team = Team::start(&fake, leases).await;
            for nth in 0..8 {
                team.writer.create(format!("/team/old/{nth}")).await.unwrap().close().await.unwrap();
            }

            let admin = team.roll_back().await;
            team.writer.write("/team/old/after", "new").await.unwrap();
            assert_eq!(admin.read("/team/old/after").await.unwrap(), "new");
            assert!(!admin.try_exists("/kept/old/after").await.unwrap());
            assert!(admin.try_exists("/kept/old/7").await.unwrap());
            fake.check();
        }
    });
}

#[test]
fn a_fenced_handle_changes_nothing_in_the_replaced_volume() {
    run(async {
        for leases in [false, true] {
            let fake = Fake::new(141);
            let team = Team::start(&fake, leases).await;
            let cred = Cred::root();
            let dir = team.writer.locate_fenced("/team/old").await.unwrap();
            let staying = team.writer.confine("/team").await.unwrap().stay_in_volume();

            let admin = team.roll_back().await;
            // The second time, the client has the new map, and perhaps a lease from its use of the other path.
            for round in 0..2 {
                let refused = dir.volume.mkdir(&cred, dir.found.ino, name("lost"), 0o755).await.unwrap_err();
                assert_eq!(refused.reason(), Reason::Replaced);
                for nth in 0..8 {
                    team.writer.create(format!("/kept/old/{round}-{nth}")).await.unwrap().close().await.unwrap();
                }
            }

            assert_eq!(staying.write("old/lost", "lost").await.unwrap_err().reason(), Reason::Replaced);
            let root = staying.locate("/").await.unwrap();
            assert!(root.volume.is_replaced());
            assert!(staying.try_exists("old/1-7").await.unwrap());
            assert!(!admin.try_exists("/kept/old/lost").await.unwrap());
        }
    });
}

#[test]
fn any_other_handle_stays_with_its_volume() {
    run(async {
        let fake = Fake::new(145);
        let team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let located = team.writer.locate("/team").await.unwrap();
        let resolved = team.writer.client().resolve(&cred, b"/team").await.unwrap();

        let admin = team.roll_back().await;
        for (root, dir) in [(located, "located"), (resolved, "resolved")] {
            root.volume.mkdir(&cred, Ino::ROOT, name(dir), 0o755).await.unwrap();
            assert!(admin.try_exists(format!("/kept/{dir}")).await.unwrap());
        }
    });
}

#[test]
fn the_commit_of_a_release_does_not_reach_the_replaced_volume() {
    run(async {
        let fake = Fake::new(149);
        let team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let dir = team.writer.locate_fenced("/team/old").await.unwrap();
        let parent = dir.found.ino;
        let (manifest, ..) = dir.volume.create_file(&cred, parent, name("manifest"), 0o644, true).await.unwrap();

        team.roll_back().await;
        let source = Source::Entry { parent, name: name("manifest") };
        let switch = Switch { parent, name: name("1"), expect: Expect::Absent, source, note: String::new() };
        let refused = dir.volume.switch_all(&cred, &manifest, vec![switch], None).await.unwrap_err();
        assert_eq!(refused.reason(), Reason::Replaced);
    });
}

#[test]
fn an_open_file_stays_in_its_volume_unless_it_is_atomic_or_fenced() {
    run(async {
        let fake = Fake::new(142);
        let team = Team::start(&fake, false).await;
        let content = vec![7; 100_000];
        let mut plain = team.writer.create("/team/plain").await.unwrap();
        let mut fenced = team.writer.create("/team/fenced").await.unwrap();
        team.writer.locate_fenced("/team").await.unwrap().volume.fence_file(fenced.handle());
        let mut atomic = team.writer.create_atomic("/team/old/atomic").await.unwrap();
        atomic.handle().setattr(&Cred::root(), SetAttr { mode: Some(0o640), ..SetAttr::default() }).await.unwrap();
        for file in [&mut plain, &mut fenced, &mut atomic] {
            file.write_all(&content).await.unwrap();
        }

        let admin = team.roll_back().await;
        fenced.write_all(b"lost").await.unwrap();
        assert_eq!(fenced.close().await.unwrap_err().reason(), Reason::Replaced);
        plain.close().await.unwrap();
        atomic.close().await.unwrap();

        assert_eq!(admin.read("/kept/plain").await.unwrap(), content);
        assert!(admin.read("/kept/fenced").await.unwrap().len() <= content.len());
        assert_eq!(admin.read("/team/old/atomic").await.unwrap(), content);
        assert_eq!(admin.metadata("/team/old/atomic").await.unwrap().mode, 0o640);
        assert!(!admin.try_exists("/kept/old/atomic").await.unwrap());
        fake.check();
    });
}

/// The value of an ACL that lets the owner and `uid` read and write.
fn acl_for(uid: u32) -> Bytes {
    let entries = [(0x01, 6, u32::MAX), (0x02, 6, uid), (0x04, 0, u32::MAX), (0x10, 6, u32::MAX), (0x20, 0, u32::MAX)];
    let mut value: Vec<u8> = vec![2, 0, 0, 0];
    for (tag, rights, id) in entries {
        value.extend([tag, 0, rights, 0]);
        value.extend(id.to_le_bytes());
    }
    value.into()
}

#[test]
fn an_atomic_file_takes_its_own_acl_into_the_new_volume() {
    run(async {
        let fake = Fake::new(150);
        let team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let access = XattrName::parse("system.posix_acl_access").unwrap();
        let default = XattrName::parse("system.posix_acl_default").unwrap();
        let private = team.writer.create_atomic("/team/old/private").await.unwrap();
        let shared = team.writer.create_atomic("/team/old/shared").await.unwrap();
        let file = shared.handle();
        file.volume().set_xattr(&cred, file.ino(), access, acl_for(7), XattrMode::Set).await.unwrap();

        let admin = team.roll_back().await;
        let dir = admin.locate("/team/old").await.unwrap();
        dir.volume.set_xattr(&cred, dir.found.ino, default, acl_for(8), XattrMode::Set).await.unwrap();
        private.close().await.unwrap();
        shared.close().await.unwrap();

        assert_eq!(admin.metadata("/team/old/private").await.unwrap().acl, None);
        assert_eq!(admin.metadata("/team/old/shared").await.unwrap().acl.unwrap().to_value(), acl_for(7));
        fake.check();
    });
}

#[test]
fn a_deletion_succeeds_only_once_the_volume_is_fenced() {
    run(async {
        let fake = Fake::new(151);
        let client = fake.client().await;
        for name in ["slow", "stuck"] {
            client.create_volume(name, 2, None).await.unwrap();
        }

        fake.state.lock().slow_fences = 10;
        client.delete_volume("slow").await.unwrap();
        assert_eq!(fake.state.lock().slow_fences, 0);

        fake.state.lock().slow_fences = u32::MAX;
        let error = client.delete_volume("stuck").await.unwrap_err();
        assert!(matches!(error, Error::Unknown { .. }), "{error}");
        assert!(client.volume("stuck").await.is_err());
    });
}

#[test]
fn a_confined_view_follows_its_directory_and_no_other() {
    run(async {
        let fake = Fake::new(143);
        let team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let clone = team.admin.clone_volume(&team.volume, &team.snapshot, "try", None).await.unwrap();
        let other = clone.mkdir(&cred, Ino::ROOT, name("other"), 0o755).await.unwrap();
        let late = team.volume.mkdir(&cred, Ino::ROOT, name("late"), 0o755).await.unwrap();
        assert_eq!(late.ino, other.ino);

        let in_old = team.writer.confine("/team/old").await.unwrap();
        let in_late = team.writer.confine("/team/late").await.unwrap();
        team.admin.promote(&clone, "team").await.unwrap();

        in_old.write("file", "new").await.unwrap();
        assert_eq!(team.writer.locate("/team/old/file").await.unwrap().volume.id(), clone.id());
        assert_eq!(in_late.write("file", "lost").await.unwrap_err().errno(), ESTALE);
    });
}

#[test]
fn a_name_keeps_its_settings_also_for_a_program_that_swaps_them_on_another_connection() {
    run(async {
        let fake = Fake::new(144);
        let team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let clone = team.admin.clone_volume(&team.volume, &team.snapshot, "try", None).await.unwrap();
        let schedule = Schedule { daily: 7, ..Schedule::default() };
        team.volume.set_quota(1 << 30, 0).await.unwrap();
        team.volume.schedule_snapshots(&cred, schedule).await.unwrap();

        team.admin.promote(&clone, "team").await.unwrap();
        let other = team.writer.client();
        let promoted = other.volume_by_id(clone.id()).await.unwrap();
        let former = other.volume_by_id(team.volume.id()).await.unwrap();
        assert!(promoted.swap_quotas(&former).await.unwrap());
        promoted.swap_schedules(&cred, &former).await.unwrap();
        assert_eq!(clone.usage().await.unwrap().live.max_bytes, 1 << 30);
        assert_eq!(clone.snapshot_schedule(&cred).await.unwrap(), schedule);

        team.admin.begin_promotion(&team.volume, "team", HeldReleases::Keep).await.unwrap();
        assert_eq!(team.volume.usage().await.unwrap().live.max_bytes, 1 << 30);
        assert_eq!(team.volume.snapshot_schedule(&cred).await.unwrap(), schedule);
    });
}

#[test]
fn quotas_that_a_promotion_could_not_swap_are_swapped_once_the_volume_fits() {
    run(async {
        let fake = Fake::new(146);
        let team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let clone = team.admin.clone_volume(&team.volume, &team.snapshot, "try", None).await.unwrap();
        let inodes = clone.usage().await.unwrap().live.inodes;
        clone.mkdir(&cred, Ino::ROOT, name("more"), 0o755).await.unwrap();
        team.volume.set_quota(0, inodes).await.unwrap();

        team.admin.begin_promotion(&clone, "team", HeldReleases::Keep).await.unwrap();
        assert!(!clone.swap_quotas(&team.volume).await.unwrap());

        team.volume.set_quota(0, inodes + 1).await.unwrap();
        assert!(clone.swap_quotas(&team.volume).await.unwrap());
        assert_eq!(clone.usage().await.unwrap().live.max_inodes, inodes + 1);
    });
}

#[test]
fn nested_volumes_keep_their_paths_and_the_permissions_above_them() {
    run(async {
        let fake = Fake::new(160);
        let mut team = Team::start(&fake, false).await;
        let cred = Cred::root();
        let moved = team.admin.create_volume("moved", 2, Some(b"/team/old/moved")).await.unwrap();
        team.admin.create_volume("deleted", 2, Some(b"/team/reused")).await.unwrap();
        team.snapshot = team.volume.take_snapshot(&cred, name("t"), &[]).await.unwrap();

        team.writer.rename("/team/old", "/team/private").await.unwrap();
        let private = SetAttr { mode: Some(0o750), uid: Some(7), gid: Some(8), ..SetAttr::default() };
        team.volume.setattr(&cred, team.writer.metadata("/team/private").await.unwrap().ino, private).await.unwrap();
        team.admin.delete_volume("deleted").await.unwrap();
        team.volume.remove_junction(&cred, Ino::ROOT, name("reused")).await.unwrap();
        let new = team.admin.create_volume("new", 2, Some(b"/team/reused")).await.unwrap();

        let fs = team.roll_back().await;
        assert_eq!(fs.metadata("/team/reused").await.unwrap().volume, new.id());
        assert_eq!(fs.metadata("/team/private/moved").await.unwrap().volume, moved.id());
        assert!(!fs.try_exists("/team/old/moved").await.unwrap());
        let dir = fs.metadata("/team/private").await.unwrap();
        assert_eq!((dir.mode, dir.uid, dir.gid), (0o750, 7, 8));

        // An interrupted rollback is resumed only if its clone is unchanged.
        let clone = team.admin.volume("team").await.unwrap();
        assert!(!clone.has_changed_since(&team.snapshot, &team.volume).await.unwrap());
        fs.create_dir("/team/private/more").await.unwrap();
        assert!(clone.has_changed_since(&team.snapshot, &team.volume).await.unwrap());
    });
}

#[test]
fn a_rollback_is_refused_if_the_path_of_a_nested_volume_is_taken_or_more_open() {
    run(async {
        for (path, obstacle) in [("/team/old", "something else"), ("/team/old/nested", "wider mode")] {
            let fake = Fake::new(161);
            let team = Team::start(&fake, false).await;
            team.volume.rmdir(&Cred::root(), Ino::ROOT, name("old")).await.unwrap();
            if path != "/team/old" {
                team.volume.mkdir(&Cred::root(), Ino::ROOT, name("old"), 0o700).await.unwrap();
            }
            let nested = team.admin.create_volume("nested", 2, Some(path.as_bytes())).await.unwrap();

            let refused = team.admin.roll_back(&team.volume, &team.snapshot, "kept", Some(b"/before")).await;
            let error = refused.map(drop).unwrap_err().to_string();
            assert!(error.contains(obstacle), "{error}");
            assert_eq!(team.writer.metadata(path).await.unwrap().volume, nested.id());
            assert!(team.admin.volume("kept").await.is_err());
            team.writer.create_dir("/before").await.unwrap();

            // A deleted volume needs no path, and a private one no protection.
            if path == "/team/old" {
                team.admin.delete_volume("nested").await.unwrap();
            } else {
                let private = SetAttr { mode: Some(0o700), uid: Some(0), ..SetAttr::default() };
                nested.setattr(&Cred::root(), Ino::ROOT, private).await.unwrap();
            }
            team.roll_back().await;
        }
    });
}
