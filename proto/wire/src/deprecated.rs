//! The former names of public items, by the module that exports them. Each forwards to its replacement.
//!
//! Enums and traits are re-exported, which cannot be deprecated: a type alias would not let programs import variants.

use std::sync::Arc;

use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use weft_core::ids::SiteId;
use weft_core::site::peers::PeerSite;

use crate::trust::{
    HandshakeObserver, Identity, NodeName, PendingHandshake, PendingHandshakes, Permit, Permits, SecureDial, SiteTls,
    VerifyError, parse_bundle, print_bundle, verify_site,
};

pub(crate) mod trust {
    use super::*;

    /// The former name of `ExpectedPeer`.
    pub use crate::trust::ExpectedPeer as Whom;

    #[deprecated(note = "use `PendingHandshakes`")]
    pub type Crowd = PendingHandshakes;

    #[deprecated(note = "use `PendingHandshake`")]
    pub type Young = PendingHandshake;

    /// The former name of `VerifyError`.
    pub use crate::trust::VerifyError as Distrust;

    #[deprecated(note = "use `Identity`")]
    pub type Held = Identity;

    #[deprecated(note = "use `SiteTls`")]
    pub type BetweenSites = SiteTls;

    #[deprecated(note = "use `Permits`")]
    pub type Places<K> = Permits<K>;

    #[deprecated(note = "use `Permit`")]
    pub type Place<K> = Permit<K>;

    #[deprecated(note = "use `print_bundle`")]
    pub fn print_card(site: &PeerSite) -> String {
        print_bundle(site)
    }

    #[deprecated(note = "use `parse_bundle`")]
    pub fn parse_card(text: &str) -> Option<PeerSite> {
        parse_bundle(text)
    }

    #[deprecated(note = "use `verify_site`")]
    pub fn judge_site(
        chain: &[CertificateDer<'_>],
        known: impl FnOnce(SiteId) -> Option<Vec<Bytes>>,
        now: u64,
    ) -> Result<NodeName, VerifyError> {
        verify_site(chain, known, now)
    }

    /// The former name of `HandshakeObserver`.
    pub use crate::trust::HandshakeObserver as Doorman;
}

#[doc(hidden)]
impl SecureDial {
    #[deprecated(note = "use `with_observer`")]
    #[must_use]
    pub fn telling(self, observer: Arc<dyn HandshakeObserver>) -> SecureDial {
        self.with_observer(observer)
    }
}
