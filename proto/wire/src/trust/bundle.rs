//! Trust bundles: a site's id, name, addresses and CA certificates, as text that administrators exchange. A bundle
//! holds no secrets, but it must be obtained over a trusted channel.

use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use weft_core::ids::SiteId;
use weft_core::site::peers::PeerSite;

use super::credential::section;

const SITE: &str = "# site ";
const ADDRESS: &str = "# address ";

/// Formats a trust bundle.
pub fn print_bundle(site: &PeerSite) -> String {
    let mut out = String::from("# A site of Weft. There: weft site trust import FILE\n");
    out.push_str(&format!("{SITE}{} {}\n", site.site, site.name));
    for addr in &site.addrs {
        out.push_str(&format!("{ADDRESS}{addr}\n"));
    }
    site.authorities.iter().for_each(|der| section(&mut out, "CERTIFICATE", der));
    out
}

/// Parses a trust bundle.
pub fn parse_bundle(text: &str) -> Option<PeerSite> {
    let (site, name) = text.lines().find_map(|line| line.strip_prefix(SITE)?.trim().split_once(' '))?;
    let name = name.trim().to_string();
    let addrs = text.lines().filter_map(|line| line.strip_prefix(ADDRESS)).map(|addr| addr.trim().to_string());
    let addrs: Vec<String> = addrs.collect();
    let authorities: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let authorities: Vec<Bytes> = authorities.ok()?.into_iter().map(|der| Bytes::copy_from_slice(&der)).collect();
    let plain = |text: &String| !text.is_empty() && !text.contains(char::is_control);
    if authorities.is_empty() || !plain(&name) || !addrs.iter().all(plain) {
        return None;
    }
    Some(PeerSite { site: SiteId(site.parse().ok()?), name, authorities, addrs, ..PeerSite::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trust_bundle_round_trips() {
        let site = PeerSite {
            site: SiteId(77),
            name: "north sea".into(),
            authorities: vec![Bytes::from_static(b"some certificate"), Bytes::from_static(&[7; 200])],
            addrs: vec!["a.example:7400".into(), "[::1]:7400".into()],
            ..PeerSite::default()
        };
        assert_eq!(parse_bundle(&print_bundle(&site)), Some(site));
        assert_eq!(parse_bundle("# site 5 x\n"), None);
        assert_eq!(parse_bundle(""), None);
    }
}
