//! The replies that depend on the version of `huggingface_hub`.

use crate::call::Call;

/// The Hub is also served at `/hub/~0/models`. For an empty commit, 0.x builds the model's URL itself, and takes the
/// endpoint's last component for the kind. No team can have this name.
pub(super) const LEGACY_PREFIX: &str = "~0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// `huggingface_hub` 0.x, and any client of its endpoint.
    Legacy,
    Current,
}

impl Dialect {
    pub(super) fn of(call: &Call) -> Dialect {
        let has_prefix = call.head.uri.path().split('/').nth(2) == Some(LEGACY_PREFIX);
        if has_prefix || matches!(client_version(call), Some((0, _))) { Dialect::Legacy } else { Dialect::Current }
    }

    /// Early clients parse a time only if it has a fraction of a second.
    pub(super) fn time(self, rfc3339: &str) -> String {
        match rfc3339.strip_suffix('Z') {
            Some(time) if self == Dialect::Legacy && !time.contains('.') => format!("{time}.000Z"),
            _ => rfc3339.into(),
        }
    }
}

/// The major and minor version of `huggingface_hub`; `None` for any other client.
pub(super) fn client_version(call: &Call) -> Option<(u32, u32)> {
    let mut numbers = call.header("user-agent")?.split_once("hf_hub/")?.1.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
