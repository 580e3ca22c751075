//! Typed reasons: the causes that one variant of [`Refusal`] does not tell apart.
//!
//! `Refusal` is released and cannot grow. An error with a reason is therefore an existing variant whose text has fixed
//! opening words. An older peer decodes, forwards and displays it like any other error of that variant. Only this
//! module reads the text; all other code calls [`Refusal::reason`].
//!
//! Invariant: the variant and the opening words of a released reason never change.

use super::Refusal;
use super::wording::has_pattern;

/// Defines [`Reason`] from rows of `Name => Variant { field: "opening words: " }`.
macro_rules! reasons {
    ($( $(#[$doc:meta])* $reason:ident => $variant:ident { $field:ident: $opening:literal }, )*) => {
        /// The cause of a [`Refusal`], where its variant has several.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            /// No reason that this version knows. A later version may give the same error one.
            Other,
            $( $(#[$doc])* $reason, )*
        }

        impl Reason {
            /// All but `Other`.
            const KNOWN: &[Reason] = &[$( Reason::$reason ),*];

            pub(super) fn opening(self) -> &'static str {
                match self {
                    Reason::Other => "",
                    $( Reason::$reason => $opening, )*
                }
            }

            /// This reason's variant, with exactly this text.
            fn variant(self, text: String) -> Refusal {
                match self {
                    Reason::Other => Refusal::Invalid { why: text },
                    $( Reason::$reason => Refusal::$variant { $field: text }, )*
                }
            }

            /// The text of `refusal`, if it is this reason's variant.
            fn text_of(self, refusal: &Refusal) -> Option<&str> {
                match (self, refusal) {
                    $( (Reason::$reason, Refusal::$variant { $field: text }) => Some(text.as_str()), )*
                    _ => None,
                }
            }
        }
    };
}

// The variant must have one field, its text. It decides the errno, and whether clients retry. Users see the opening
// words, so write them as the start of the message.
reasons! {
    /// EIO: the data is in a tier or at another site, which does not supply it.
    Offline => DiskFailed { why: "offline: " },
    /// EIO: the volume's metadata group has no records of it, after an accepted loss or a restore that left it out.
    RecordsLost => DiskFailed { why: "lost records: " },
    /// EINVAL: the node cannot be removed, because it has the only complete replica of a placement group.
    LastReplica => Invalid { why: "last replica: " },
    /// EBUSY: the request was routed by a cluster map from before the volume left its slot. Fetch the map, and retry.
    StaleMap => InUse { why: "the cluster map is out of date: " },
    /// EBUSY: a rollback or a promotion has put another volume at the path. The request has changed nothing.
    Replaced => InUse { why: "the volume was replaced: " },
    /// EACCES: only nodes may make this call. With TLS, a node also gives this reply to a call that it does not know.
    NodesOnly => NotTrusted { why: "nodes only: " },
    /// EACCES: the caller's credential has expired, as at the end of a sign-in.
    CredentialExpired => NotTrusted { why: "expired credential: " },
    /// EACCES: the cluster does not accept this credential, but may accept another of the same user.
    CredentialUnknown => NotTrusted { why: "unknown credential: " },
    /// EACCES: the caller is revoked, with all of its credentials.
    UserRevoked => NotTrusted { why: "revoked user: " },
    /// EACCES: a governor has erased the file's version. No credential reads it.
    Erased => NotTrusted { why: "erased: " },
    /// ENOENT: the site of a mirror's source has no such volume, or does not share it. It does not say which.
    NoSource => NoVolume { what: "the mirror's source: " },
    /// EINVAL: a mirror's source cannot be mirrored yet, but will be without an operator's help.
    SourceNotReady => Invalid { why: "source not ready: " },
    /// EINVAL: a wait has ended, because its work cannot finish until an operator acts. The work is not cancelled.
    Stalled => Invalid { why: "stalled: " },
    /// EIO: a live client has not returned a recalled lease or lock. The request was not applied, and is retried.
    Unreturned => Unknown { why: "unanswered recall: " },
}

/// The texts that releases send for a reason without its opening words. Each `{}` stands for a value.
const RELEASED_TEXTS: &[(Reason, &str)] = &[
    // Weft 0.1.
    (Reason::LastReplica, "{} placement groups are served by node {} alone: it must come back"),
    (Reason::NodesOnly, "{} is between nodes, and {} is none"),
    (Reason::SourceNotReady, "{} is a mirror, and nothing has arrived there yet"),
    (Reason::CredentialUnknown, "the certificate was signed by another authority than this site's"),
    (Reason::CredentialUnknown, "the certificate of {} is good only in {} s: is a clock wrong?"),
    // From Weft 0.1 on.
    (Reason::CredentialExpired, "the certificate of {} expired {} s ago"),
    (Reason::UserRevoked, "the credential of user {} was revoked"),
    // From Weft 0.2 on.
    (Reason::SourceNotReady, "{} is a mirror that has not received its first snapshot yet"),
    (Reason::LastReplica, "node {} has the only complete copy of {} placement groups: {}"),
    (Reason::NodesOnly, "{} may be called only by nodes, and {} is not a node"),
    (Reason::CredentialUnknown, "the certificate was not signed by this cluster's CA"),
    (Reason::CredentialUnknown, "the certificate of {} is not valid for another {} s: check the clocks"),
    (Reason::CredentialUnknown, "the cluster has no record of this credential of user {}"),
];

impl Reason {
    /// Whether the call can succeed once the same user has a new credential, as after `weft login`.
    pub fn needs_new_credential(self) -> bool {
        matches!(self, Reason::CredentialExpired | Reason::CredentialUnknown)
    }

    /// Whether every call with this credential fails.
    pub fn rejects_credential(self) -> bool {
        self.needs_new_credential() || self == Reason::UserRevoked
    }

    fn is_released_text(self, text: &str) -> bool {
        RELEASED_TEXTS.iter().any(|(reason, pattern)| *reason == self && has_pattern(text, pattern))
    }
}

impl Refusal {
    /// An error that has the given reason. `detail` follows the reason's opening words: it names the values, and says
    /// what to do next. [`Reason::Other`] gives a plain [`Refusal::Invalid`].
    ///
    /// ```
    /// use weft_core::refusal::{Reason, Refusal};
    ///
    /// let refusal = Refusal::new(Reason::LastReplica, "start node 3 again");
    /// assert_eq!(refusal.reason(), Reason::LastReplica);
    /// assert_eq!(refusal.to_string(), "invalid argument: last replica: start node 3 again");
    /// ```
    pub fn new(reason: Reason, detail: impl Into<String>) -> Refusal {
        let detail = detail.into();
        // Replicas of different versions must reply with the same bytes.
        if reason.is_released_text(&detail) {
            return reason.variant(detail);
        }
        reason.variant(format!("{}{detail}", reason.opening()))
    }

    /// The cause, where the variant has several; otherwise [`Reason::Other`]. Nodes of all releases give the same.
    pub fn reason(&self) -> Reason {
        let applies = |reason: &Reason| {
            reason.text_of(self).is_some_and(|text| text.starts_with(reason.opening()) || reason.is_released_text(text))
        };
        Reason::KNOWN.iter().copied().find(applies).unwrap_or(Reason::Other)
    }

    /// The detail of an offline error, which the codec writes under a tag of its own.
    pub(crate) fn offline_reason(&self) -> Option<&str> {
        Reason::Offline.text_of(self)?.strip_prefix(Reason::Offline.opening())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn invalid(why: &str) -> Refusal {
        Refusal::Invalid { why: why.into() }
    }

    fn not_trusted(why: &str) -> Refusal {
        Refusal::NotTrusted { why: why.into() }
    }

    #[test]
    fn every_reason_survives_encoding_with_any_detail() {
        let openings = Reason::KNOWN.iter().map(|reason| reason.opening());
        for detail in openings.chain(["", "try again"]) {
            for reason in Reason::KNOWN {
                let refusal = Refusal::new(*reason, detail);
                assert_eq!(refusal.reason(), *reason, "{refusal}");
                assert!(refusal.to_string().ends_with(detail), "{refusal}");
                assert_eq!(codec::decode_refusal(&codec::encode_refusal(&refusal)).unwrap(), refusal);
            }
        }
    }

    #[test]
    fn opening_words_are_distinct_and_end_with_a_colon() {
        for reason in Reason::KNOWN {
            let alike = Reason::KNOWN.iter().filter(|other| other.opening().starts_with(reason.opening()));
            assert_eq!(alike.count(), 1, "{reason:?}");
            assert!(reason.opening().ends_with(": "), "{reason:?}");
        }
    }

    #[test]
    fn the_replies_of_released_nodes_have_their_reasons_and_keep_their_text() {
        let last_replica = [
            "2 placement groups are served by node 3 alone: it must come back",
            "node 3 has the only complete copy of 2 placement groups: bring it back online",
            "node 3 has the only complete copy of 2 placement groups: bring it back online, or give that data up with \
             `weft cluster accept-chunk-loss --lost 3`",
        ];
        for text in last_replica {
            assert_eq!(invalid(text).reason(), Reason::LastReplica, "{text}");
            assert_eq!(Refusal::new(Reason::LastReplica, text), invalid(text));
        }

        let nodes_only = [
            "Upkeep/Trash is between nodes, and user alice is none",
            "Upkeep/Trash may be called only by nodes, and user alice is not a node",
        ];
        for text in nodes_only {
            assert_eq!(not_trusted(text).reason(), Reason::NodesOnly, "{text}");
            assert_eq!(Refusal::new(Reason::NodesOnly, text), not_trusted(text));
        }

        let offline = Refusal::DiskFailed { why: "offline: tier cold is unavailable".into() };
        assert_eq!(offline.reason(), Reason::Offline);
    }

    #[test]
    fn a_rejected_credential_has_its_reason_and_keeps_its_text() {
        for (reason, text) in [
            (Reason::CredentialExpired, "the certificate of user ada expired 3 s ago"),
            (Reason::CredentialExpired, "the certificate of user ada, which `weft login` renews, expired 0 s ago"),
            (Reason::CredentialUnknown, "the certificate was not signed by this cluster's CA"),
            (Reason::CredentialUnknown, "the cluster has no record of this credential of user ada, as after a restore"),
            (Reason::UserRevoked, "the credential of user ada was revoked"),
        ] {
            assert_eq!(not_trusted(text).reason(), reason, "{text}");
            assert_eq!(Refusal::new(reason, text), not_trusted(text));
        }
    }

    #[test]
    fn the_same_words_elsewhere_are_no_reason() {
        for refusal in [
            Refusal::NoEntry,
            Refusal::NoVolume { what: "offline: a".into() },
            Refusal::DiskFailed { why: "the disk went offline: EIO".into() },
            invalid("no tier is named only complete copy"),
            invalid("Raft/Vote may be called only by nodes, and alice is not a node"),
            not_trusted("last replica: a"),
            Refusal::new(Reason::Other, "a"),
        ] {
            assert_eq!(refusal.reason(), Reason::Other, "{refusal}");
        }
    }
}
