//! Goal: the texts that programs parse never change. If one of these tests fails, restore the text: those programs are
//! already deployed, so updating the test would only hide that they break.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use x509_cert::der::Decode as _;

use crate::jobs::start;
use crate::setup::Site;

/// All five clients match this suffix to detect a missing access token. The test uses the generated stub because the
/// clients append their own advice.
#[tokio::test]
async fn a_denial_without_a_token_ends_with_the_anonymous_suffix() {
    let hash = ticketlock::internals::access::hash("secret");
    let token = format!("[[token]]\nidentity = 'team'\nsha256 = '{hash}'\n");
    let rules = "[[rule]]\nidentity = 'team'\nallow = ['inspect']\n";
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, token + rules).expect("written");
    let server = start(&["--access", file.path().to_str().expect("text")]);
    let endpoint = tonic::transport::Endpoint::from_shared(server.endpoint.clone()).expect("an address");
    let mut locks = LockServiceClient::new(endpoint.connect().await.expect("connects"));

    let request = v1::GetLockRequest {
        key: "k".to_owned(),
        ..Default::default()
    };
    let status = locks.get_lock(request).await.expect_err("denied");

    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    let message = status.message();
    assert!(message.ends_with("clients without a token are anonymous"), "{message}");
}

/// `ticketlock init` recognizes its own certificates by the issuer's name.
#[test]
fn the_ca_keeps_its_name() {
    let site = Site::new("localhost");

    for file in ["ca.pem", "server.pem"] {
        let der = CertificateDer::from_pem_slice(site.read(file).as_bytes()).expect("a PEM certificate");
        let certificate = x509_cert::Certificate::from_der(&der).expect("a valid certificate");
        let issuer = certificate.tbs_certificate().issuer().to_string();
        assert!(issuer.starts_with("CN=Ticketlock authority "), "{file}: {issuer}");
    }
}
