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
        Self::create(parameters_for(hosts, IsCa::NoCa), None)
    }

    /// As [`self_signed`](Self::self_signed), but marks the certificate as that of an authority.
    pub fn authority(hosts: &[&str]) -> Self {
        Self::authority_with(hosts, |_| {})
    }

    /// As [`authority`](Self::authority), after `change` has edited the parameters.
    pub fn authority_with(hosts: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut parameters = parameters_for(hosts, IsCa::Ca(BasicConstraints::Unconstrained));
        change(&mut parameters);
        Self::create(parameters, None)
    }

    /// Creates a certificate that this authority signs.
    pub fn issue(&self, hosts: &[&str]) -> Self {
        Self::create(parameters_for(hosts, IsCa::NoCa), Some(self))
    }

    /// Returns a self-signed CA certificate with the same key and subject, but with another serial number.
    pub fn reissued(&self, hosts: &[&str]) -> String {
        let mut parameters = parameters_for(hosts, IsCa::Ca(BasicConstraints::Unconstrained));
        parameters.serial_number = Some(1.into());
        parameters.self_signed(self.issuer.key()).expect("signed").pem()
    }

    /// Writes both files. Only its owner can read the key, because PostgreSQL refuses it otherwise.
    pub fn write(&self, certificate: impl AsRef<Path>, key: impl AsRef<Path>) {
        fs::write(certificate, &self.certificate).expect("written");
        fs::write(&key, &self.key).expect("written");
        fs::set_permissions(key, Permissions::from_mode(0o600)).expect("private");
    }

    fn create(parameters: CertificateParams, authority: Option<&Self>) -> Self {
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

fn parameters_for(hosts: &[&str], is_ca: IsCa) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
    let mut parameters = CertificateParams::new(hosts).expect("valid names");
    parameters.is_ca = is_ca;
    parameters
}
