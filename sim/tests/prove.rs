//! Seeded bugs: the invariant checks find them, and a release build has none. `.ci/long prove` tries them all.

use crate::common::weft_sim;

#[test]
fn a_seeded_bug_is_found_unless_this_is_a_release_build() {
    if cfg!(debug_assertions) {
        let (passed, said) = weft_sim(&["prove", "--variant", "deletion-feigned"]);
        assert!(passed, "{said}");
    } else {
        let (passed, said) = weft_sim(&["replay", "1", "--bug", "deletion-feigned"]);
        assert!(!passed && said.contains("a release build has no seeded bugs"), "{said}");
    }
}
