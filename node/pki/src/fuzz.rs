//! Fuzzes certificates, certificate requests and identities.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use test_fuzz::fuzz;

use crate::{
    Authority, CertificateInfo, Identity, KeyRequest, Profile, certificates_from_pem, request_key_digest,
};

fn profile(path: &str) -> Profile {
    Profile::new(Identity::from_path("test", path).unwrap())
}

#[test]
fn fuzz_certificates() {
    let authority = Authority::generate("test").unwrap();
    let issue = |profile: Profile| authority.issue(&profile).unwrap().certificate;
    let node = issue(profile("node/n1").with_hosts(["n1.example", "192.0.2.1"]));
    let der = |pem: &str| certificates_from_pem(pem).unwrap().remove(0);
    let samples = [
        der(&node),
        der(&issue(profile("user/team/ci"))),
        node.into_bytes(),
        b"spiffe://test/viewer/team/dashboard".to_vec(),
        b"spiffe://test/agent/worker-*".to_vec(),
    ];
    fuzz!("certificates and identities", samples, |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        let identity = Identity::from_uri(&text).inspect(|identity| {
            assert_eq!(&Identity::from_path(&identity.cluster, &identity.path()).unwrap(), identity);
        });
        let certificate = CertificateInfo::parse(bytes).or_else(|_| CertificateInfo::from_pem(&text));
        identity.is_some() | certificate.map(|info| (info.enrolled_nanos(), info.renew_at())).is_ok()
    });
}

#[test]
fn fuzz_certificate_requests() {
    let authority = Authority::generate("test").unwrap();
    let profile = profile("agent/a1");
    let request = KeyRequest::generate().unwrap().request;
    let encoded: String = request.lines().filter(|line| !line.starts_with('-')).collect();
    fuzz!(
        "certificate requests",
        [STANDARD.decode(encoded).unwrap(), request.into_bytes()],
        |bytes: &[u8]| {
            let encoded = STANDARD.encode(bytes);
            let pem = format!(
                "-----BEGIN CERTIFICATE REQUEST-----\n{encoded}\n-----END CERTIFICATE REQUEST-----\n"
            );
            [&pem, &*String::from_utf8_lossy(bytes)].into_iter().any(|request| {
                let Ok(signed) = authority.sign_request(request, &profile) else {
                    return request_key_digest(request).is_ok();
                };
                let identity = CertificateInfo::from_pem(&signed).unwrap().identity.unwrap();
                assert_eq!(identity.path(), "agent/a1", "a request cannot choose its identity");
                true
            })
        }
    );
}
