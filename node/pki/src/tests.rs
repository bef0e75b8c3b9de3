use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use super::*;

fn profile(path: &str) -> Profile {
    Profile::new(Identity::from_path("prod", path).unwrap())
}

#[test]
fn every_identity_survives_a_certificate() {
    let root = Authority::generate("prod").unwrap();
    for path in
        ["node/Node 1/ü%41", "agent/w.1", "agent/sim-*", "admin/a", "viewer/a", "viewer/n/a", "user/n/a"]
    {
        let profile = profile(path);
        let info = CertificateInfo::from_pem(&root.issue(&profile).unwrap().certificate).unwrap();
        assert_eq!(info.identity.unwrap().path(), path);
        assert_eq!((info.enrolled, info.cluster.as_deref()), (profile.enrolled, Some("prod")));
    }
}

#[test]
fn invalid_identities_and_profiles_are_rejected() {
    for path in ["", "node", "node/", "root/a", "user/a", "admin/n/a", "admin/a*", "agent/A", "user/n.1/a"] {
        assert!(Identity::from_path("prod", path).is_err(), "{path}");
    }
    assert!(Identity::from_path("prod/admin", "node/a").is_err());
    assert!(profile("agent/a").with_hosts(["a"]).validate().is_err());
    assert!(profile("node/a").with_hosts(["a:7600"]).validate().is_err());
    assert!(profile("node/a").with_lifetime(Duration::MAX).validate().is_err());
    let mut ambiguous = profile("viewer/a");
    ambiguous.identity.id = "n/a".to_owned();
    assert!(ambiguous.validate().is_err());
}

#[test]
fn an_agent_speaks_only_for_its_id_or_prefix() {
    let speaks = |path, id| profile(path).identity.speaks_for(id);
    assert!(speaks("agent/a", "a") && speaks("agent/sim-*", "sim-7"));
    assert!(!speaks("agent/a", "ab") && !speaks("agent/sim-*", "si") && !speaks("node/a", "a"));
}

#[test]
fn a_renewal_keeps_identity_hosts_lifetime_and_enrolment_time() {
    let issuer = Authority::generate("prod").unwrap().intermediate().unwrap();
    for seconds in [1, 9, 10, 109, 2_999, 3_000, 86_400] {
        let lifetime = Duration::from_secs(seconds);
        let profile = profile("node/a").with_hosts(["a.example", "::1"]).with_lifetime(lifetime);
        let renewed = issuer.renew(&issuer.issue(&profile).unwrap().certificate).unwrap();
        assert_eq!(certificates_from_pem(&renewed).unwrap().len(), 2);
        let info = CertificateInfo::from_pem(&renewed).unwrap();
        assert_eq!(
            (info.lifetime(), info.enrolled, &info.hosts),
            (lifetime, profile.enrolled, &profile.hosts)
        );
        assert_eq!(info.issuer, issuer.info().subject);
    }
}

#[test]
fn a_request_is_signed_only_if_it_is_intact() {
    let root = Authority::generate("prod").unwrap();
    let KeyRequest { key, request } = KeyRequest::generate().unwrap();
    root.sign_request(&request, &profile("agent/a")).unwrap();
    let digest = request_key_digest(&request).unwrap();
    assert_eq!(request_key_digest(&KeyRequest::for_key(&key).unwrap().request).unwrap(), digest);
    assert_ne!(request_key_digest(&KeyRequest::generate().unwrap().request).unwrap(), digest);
    let mut changed = request.clone().into_bytes();
    changed[110] = if changed[110] == b'A' { b'B' } else { b'A' };
    for bad in ["", &request[..100], root.certificate_pem(), &String::from_utf8(changed).unwrap()] {
        assert!(root.sign_request(bad, &profile("agent/a")).is_err(), "{bad}");
    }
}

#[test]
fn an_issuer_is_stored_privately_and_must_match_its_key() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("tls");
    assert!(Authority::load(&dir).unwrap().is_none());
    let root = Authority::generate("prod").unwrap();
    root.intermediate().unwrap().save(&dir).unwrap();
    assert_eq!(Authority::load(&dir).unwrap().unwrap().info().issuer, root.info().subject);
    let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&dir), mode(&dir.join(files::ISSUER_KEY))), (0o700, 0o600));
    files::write(&dir, files::ISSUER_KEY, &root.key_pem()).unwrap();
    assert!(Authority::load(&dir).unwrap_err().to_string().contains("does not match"));
}

#[test]
fn secrets_keys_are_read_in_order() {
    let (new, old) = (generate_secrets_key().unwrap(), generate_secrets_key().unwrap());
    let keys = parse_secrets_keys(&format!("{new}\n{old}")).unwrap();
    assert_eq!(keys, [parse_secrets_keys(&new).unwrap()[0], parse_secrets_keys(&old).unwrap()[0]]);
    assert!(parse_secrets_keys("").is_err() && parse_secrets_keys("c2hvcnQ=").is_err());
}
