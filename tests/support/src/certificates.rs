//! Creates certificates for servers, clients and authorities.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

/// A certificate and its private key, both in PEM format.
pub struct Certified {
    pub certificate: String,
    pub key: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Certified {
    /// Creates a self-signed certificate for these host names and addresses.
    pub fn self_signed(hosts: &[&str]) -> Self {
        Self::create(hosts, IsCa::NoCa, None)
    }

    /// As [`self_signed`](Self::self_signed), but marks the certificate as that of an authority.
    pub fn authority(hosts: &[&str]) -> Self {
        Self::create(hosts, IsCa::Ca(BasicConstraints::Unconstrained), None)
    }

    /// Creates a certificate that this authority signs.
    pub fn issue(&self, hosts: &[&str]) -> Self {
        Self::create(hosts, IsCa::NoCa, Some(self))
    }

    /// Writes both files. Only its owner can read the key, because PostgreSQL refuses it otherwise.
    pub fn write(&self, certificate: impl AsRef<Path>, key: impl AsRef<Path>) {
        fs::write(certificate, &self.certificate).expect("written");
        fs::write(&key, &self.key).expect("written");
        fs::set_permissions(key, Permissions::from_mode(0o600)).expect("private");
    }

    fn create(hosts: &[&str], is_ca: IsCa, authority: Option<&Self>) -> Self {
        let hosts: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
        let mut parameters = CertificateParams::new(hosts).expect("valid names");
        parameters.is_ca = is_ca;

        let key = KeyPair::generate().expect("a key");
        let certificate = match authority {
            Some(authority) => parameters.signed_by(&key, &authority.issuer),
            None => parameters.self_signed(&key),
        };
        Self {
            certificate: certificate.expect("signed").pem(),
            key: key.serialize_pem(),
            issuer: Issuer::new(parameters, key),
        }
    }
}
