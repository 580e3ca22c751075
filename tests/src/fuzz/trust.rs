//! Fuzzes the text formats of credentials, join tokens, trust bundles and certificate names.

use weft_node::trust::token::JoinToken;
use weft_proto::trust::{Credential, Name, parse_bundle, print_bundle};

use super::alloc_limit::with_alloc_limit;

/// Accepted input round-trips; other input is rejected without a panic.
pub fn body(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Some(credential) = with_alloc_limit(data.len(), || Credential::parse(text)) {
        let again = Credential::parse(&credential.print()).expect("a printed credential parses");
        let parts = |of: &Credential| {
            let held = &of.held;
            (of.until, held.certificate.clone(), held.key.to_vec(), held.authorities.clone(), held.crosses.clone())
        };
        assert_eq!(parts(&again), parts(&credential));
        assert!(!credential.held.authorities.is_empty());
    }
    if let Some(site) = with_alloc_limit(data.len(), || parse_bundle(text)) {
        assert_eq!(parse_bundle(&print_bundle(&site)), Some(site));
    }
    if let Ok(token) = text.parse::<JoinToken>() {
        assert_eq!(token.encode().parse(), Ok(token));
    }
    if let Ok(name) = with_alloc_limit(data.len(), || text.parse::<Name>()) {
        assert_eq!(name.to_string().parse().ok(), Some(name));
    }
}
