//! Fuzzes ACLs, chunk capabilities and id ranges.

use weft_core::access::Acl;
use weft_core::access::capability::Capability;
use weft_core::access::principal::IdRanges;
use weft_core::limits::MAX_ACL;

use super::alloc_limit::with_alloc_limit;

/// Accepted input round-trips, and an ACL stays valid under any mode change.
pub fn body(data: &[u8]) {
    if let Some(acl) = with_alloc_limit(data.len(), || Acl::parse(data)) {
        let value = acl.to_value();
        assert_eq!(value.len(), data.len());
        assert!(value.len() <= 4 + 8 * MAX_ACL);
        assert_eq!(Acl::parse(&value), Some(acl.clone()));
        for mode in [0, 0o640, 0o777] {
            let changed = acl.clone().with_mode(mode);
            assert_eq!((changed.mode(), Acl::parse(&changed.to_value())), (mode, Some(changed)));
            let (bits, inherited) = acl.inherited(mode);
            assert_eq!(bits & !mode, 0, "inheritance granted more than the requested mode");
            assert!(inherited.is_none_or(|list| list.mode() == bits && Acl::parse(&list.to_value()) == Some(list)));
        }
    }
    if let Some((capability, body, sum)) = Capability::decode(data) {
        assert_eq!((&capability.encode()[..], [body, sum].concat()), (body, data.to_vec()));
    }
    if let Ok(text) = std::str::from_utf8(data)
        && let Ok(ranges) = with_alloc_limit(data.len(), || text.parse::<IdRanges>())
    {
        assert_eq!(ranges.to_string().parse(), Ok(ranges));
    }
}
