//! Creates and checks CA and server certificates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints, SerialNumber,
};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use ticketlock::internals::system::clock::unix_seconds;
use ticketlock_client::platform::{OsRandom, Random as _};
use ticketlock_input::trust::ServerTrust;
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{self, SubjectAltName};

pub type Certificate = CertificateDer<'static>;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const AUTHORITY_DAYS: u32 = 20 * 365;
/// Apple platforms reject a server certificate that is valid for longer.
const SERVER_DAYS: u32 = 825;
/// How many days before expiry `--if-expiring` renews. That is well before the server starts warning about the expiry,
/// so such a warning means that the scheduled renewal has failed.
const RENEWAL_DAYS: u32 = 60;
const PEM_LINE_LENGTH: usize = 64;

/// Creates a CA whose name constraints allow only these hosts and their subdomains. If any host is an IP address, the
/// CA is valid for all IP addresses.
pub fn new_authority(key: &KeyPair, hosts: &[String]) -> anyhow::Result<Certificate> {
    let mut parameters = authority_parameters(key);
    parameters.name_constraints = Some(constraints(hosts));
    Ok(parameters.self_signed(key)?.der().clone())
}

pub fn new_for_server(
    key: &KeyPair,
    hosts: &[String],
    authorities: &[Certificate],
    authority_key: &KeyPair,
) -> anyhow::Result<Certificate> {
    let mut parameters = basic_parameters(&common_name(hosts, authorities), SERVER_DAYS);
    parameters.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Python's strict checks require it.
    parameters.use_authority_key_identifier_extension = true;

    let issuer = Issuer::new(authority_parameters(authority_key), authority_key);
    Ok(parameters.signed_by(key, &issuer)?.der().clone())
}

/// Returns the server certificate's common name. If the certificate only has IP addresses, GnuTLS requires a common
/// name that the CA's name constraints permit as a hostname.
fn common_name(hosts: &[String], authorities: &[Certificate]) -> String {
    if hosts.iter().all(|host| is_address(host)) {
        for permitted in permitted_names(authorities) {
            if let GeneralName::DnsName(domain) = permitted {
                return format!("ticketlock.{domain}");
            }
        }
    }
    "Ticketlock server".to_owned()
}

/// Invariant: every version derives the same CA name from a key, because a renewed certificate must name the existing
/// CA as its issuer.
fn authority_parameters(key: &KeyPair) -> CertificateParams {
    // `is_from_init` recognizes existing certificates by this name, so do not reword it.
    let name = format!("Ticketlock authority {:08x}", crc32fast::hash(key.public_key_raw()));
    let mut parameters = basic_parameters(&name, AUTHORITY_DAYS);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    parameters
}

fn basic_parameters(name: &str, days: u32) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    // Backdate by a day, because a client's clock may be behind. `not_after` is inclusive, hence the second that is
    // subtracted.
    parameters.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_seconds()) - DAY;
    parameters.not_after = parameters.not_before + DAY * days - Duration::from_secs(1);

    // Use a random serial number. rcgen derives its default from the key, so a renewal would reuse it.
    let mut serial_number = [0; 16];
    OsRandom.fill(&mut serial_number);
    parameters.serial_number = Some(SerialNumber::from_slice(&serial_number));
    parameters
}

fn constraints(hosts: &[String]) -> NameConstraints {
    let (addresses, mut names): (Vec<_>, Vec<_>) = hosts.iter().cloned().partition(|host| is_address(host));

    // Without any permitted DNS name, all would be allowed. Permit only the reserved domain `invalid`, which no host
    // has.
    if names.is_empty() {
        names.push("invalid".to_owned());
    }
    // IP addresses are either all excluded or left unconstrained, because BoringSSL, which gRPC's C library uses,
    // rejects a certificate with an IP address if the CA has any IP address constraint.
    let mut excluded_subtrees = Vec::new();
    if addresses.is_empty() {
        for all in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
            excluded_subtrees.push(GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(all, 0)));
        }
    }
    NameConstraints {
        permitted_subtrees: names.into_iter().map(GeneralSubtree::DnsName).collect(),
        excluded_subtrees,
    }
}

pub fn is_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

/// True if a CA's name constraints list IP addresses. BoringSSL rejects the certificates of such a CA.
pub fn lists_addresses(authorities: &[Certificate]) -> bool {
    permitted_names(authorities)
        .iter()
        .any(|name| matches!(name, GeneralName::IpAddress(_)))
}

fn permitted_names(authorities: &[Certificate]) -> Vec<GeneralName> {
    let mut names = Vec::new();
    for authority in authorities.iter().filter_map(fields) {
        if let Ok(Some((_, constraints))) = authority.get_extension::<pkix::NameConstraints>() {
            let subtrees = constraints.permitted_subtrees.unwrap_or_default();
            names.extend(subtrees.into_iter().map(|subtree| subtree.base));
        }
    }
    names
}

/// True if the first certificate has expired, or expires within [`RENEWAL_DAYS`].
pub fn is_expiring(chain: &[Certificate]) -> bool {
    let soon = Duration::from_secs(unix_seconds()) + DAY * RENEWAL_DAYS;
    chain
        .first()
        .and_then(fields)
        .is_some_and(|fields| fields.validity().not_after.to_unix_duration() < soon)
}

/// True if a client that is configured with these CA certificates accepts the chain now.
pub fn is_trusted(chain: &[Certificate], authorities: &[Certificate]) -> bool {
    let mut trust = ServerTrust::new(&crypto_provider());
    for authority in authorities {
        // Clients skip damaged certificates, too.
        let _ = trust.add_configured(authority.clone());
    }
    accepts(&trust, chain)
}

/// True if a client with this machine's trust store accepts the chain now.
pub fn is_trusted_by_system(chain: &[Certificate]) -> bool {
    let mut trust = ServerTrust::new(&crypto_provider());
    trust.add_system_roots(rustls_native_certs::load_native_certs().certs);
    accepts(&trust, chain)
}

fn accepts(trust: &ServerTrust, chain: &[Certificate]) -> bool {
    let Some((first, intermediates)) = chain.split_first() else {
        return false;
    };
    trust.verify_chain(first, intermediates, UnixTime::now()).is_ok()
}

pub fn is_valid_for(chain: &[Certificate], host: &str) -> bool {
    match (
        chain.first().map(ParsedCertificate::try_from),
        ServerName::try_from(host),
    ) {
        (Some(Ok(parsed)), Ok(name)) => verify_server_name(&parsed, &name).is_ok(),
        _ => false,
    }
}

pub fn is_self_signed(certificate: &Certificate) -> bool {
    fields(certificate).is_some_and(|fields| fields.subject() == fields.issuer())
}

/// True if [`new_for_server`] has made the first certificate.
pub fn is_from_init(chain: &[Certificate]) -> bool {
    let issuer = chain.first().and_then(fields).map(|fields| fields.issuer().to_string());
    issuer.is_some_and(|name| name.starts_with("CN=Ticketlock authority "))
}

/// Returns the names and addresses in the first certificate, without wildcards.
pub fn hosts(chain: &[Certificate]) -> Vec<String> {
    match chain
        .first()
        .and_then(fields)
        .map(|fields| fields.get_extension::<SubjectAltName>())
    {
        Some(Ok(Some((_, SubjectAltName(names))))) => names.iter().filter_map(host_of).collect(),
        _ => Vec::new(),
    }
}

fn host_of(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) if !name.as_str().contains('*') => Some(name.as_str().to_ascii_lowercase()),
        GeneralName::IpAddress(octets) => {
            let short = <[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from);
            let long = <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from);
            Some(short.or(long).ok()?.to_string())
        }
        _ => None,
    }
}

fn fields(certificate: &Certificate) -> Option<x509_cert::TbsCertificate> {
    Some(
        x509_cert::Certificate::from_der(certificate)
            .ok()?
            .tbs_certificate()
            .clone(),
    )
}

pub fn to_pem(certificates: &[impl AsRef<[u8]>]) -> String {
    let mut text = String::new();
    for certificate in certificates {
        text += "-----BEGIN CERTIFICATE-----\n";
        for line in BASE64_STANDARD.encode(certificate).as_bytes().chunks(PEM_LINE_LENGTH) {
            text += &String::from_utf8_lossy(line);
            text.push('\n');
        }
        text += "-----END CERTIFICATE-----\n";
    }
    text
}

#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
