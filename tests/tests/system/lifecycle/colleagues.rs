//! A model that passes from one person to the next at each site, in a volume of its own. The test's model does not know it.

use super::person::{DAY_S, claims, sign_in};
use super::site::{Script, Site};

const VOLUME: &str = "colleagues";
const DIR: &str = "/colleagues/work";

/// Person `n` owns the work, and has shared it with person `n + 1`.
#[derive(Default)]
pub(super) struct Colleagues {
    owner: usize,
}

impl Colleagues {
    pub(super) async fn fill(&self, site: &Site, script: &mut Script) {
        let first = arrive(site, self.owner).await;
        let next = arrive(site, self.owner + 1).await;

        site.run(script, format!("weft volume create {VOLUME}"));
        site.run(script, by(&first, &format!("weft mkdir -m 755 {DIR}; {}; {}", publish(), share(&next))));
    }

    /// The colleague publishes under a share from before the last move, receives the work, and shares it in turn.
    pub(super) async fn take_over(&mut self, site: &Site, script: &mut Script) {
        let leaver = name(self.owner);
        self.owner += 1;
        let heir = arrive(site, self.owner).await;
        let next = arrive(site, self.owner + 1).await;
        let former = site.admin.read_link(format!("{DIR}/m/@champion")).await.unwrap();

        site.shell.fails(&by(&next, &publish()), "permission denied");
        site.run(script, by(&heir, &publish()));
        site.run(script, format!("weft user hand-over {leaver} --to {heir} {DIR}"));
        site.run(script, by(&heir, &format!("weft model retire {DIR}/m@{}; {}", former.display(), share(&next))));

        let author = site.admin.read(format!("{DIR}/m/@champion/author")).await.unwrap();
        assert_eq!(author, format!("{heir}\n"));
    }
}

fn name(number: usize) -> String {
    format!("colleague{number}")
}

/// Signs a person in. Returns their name, which is also that of their credential's file.
async fn arrive(site: &Site, number: usize) -> String {
    let name = name(number);
    let mut person = claims(&name, DAY_S);
    person.tenant = None;

    let (_, credential) = sign_in(&site.admin, person).await;
    credential.replace(&site.shell.directory.join(&name)).unwrap();
    name
}

fn by(person: &str, command: &str) -> String {
    format!("(umask 022; export WEFT_CREDENTIAL={person}; {command})")
}

fn publish() -> String {
    format!("echo $WEFT_CREDENTIAL >author; weft model publish author {DIR}/m --alias champion")
}

fn share(with: &str) -> String {
    format!("weft share {DIR} --with u:{with} --write")
}
