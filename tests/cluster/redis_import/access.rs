//! TLS and users of the source.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use super::*;

/// Writes certificates without a host name, as `openssl req` makes them. `own` has signed `signed`.
fn write_certificates(path: impl Fn(&str) -> String) {
    let write = |name: &str, certificate: rcgen::Certificate, key: &KeyPair| {
        std::fs::write(path(name), certificate.pem()).unwrap();
        std::fs::write(path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    };
    for (name, last_year) in [("own", 2200), ("other", 2200), ("expired", 2001)] {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, "redis");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        write(name, params.self_signed(&key).unwrap(), &key);
        if name == "own" {
            let (issuer, key) = (Issuer::new(params, key), KeyPair::generate().unwrap());
            write("signed", CertificateParams::default().signed_by(&key, &issuer).unwrap(), &key);
        }
    }
}

#[tokio::test]
async fn a_named_user_imports_over_tls_only_from_a_trusted_source() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start("no").await else { return };
    let (cluster, _) = target(&[]).await;
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(1, 1)[0]);
    let path = |name: &str| dir.path().join(name).display().to_string();
    write_certificates(path);
    std::fs::write(path("password"), "of-the-reader\n").unwrap();
    let mut theirs = connect(&source.url).unwrap();
    lua(&mut theirs, "r('SET', 'k', 1) r('SELECT', 1) r('SET', 'left', 1)");
    ask::<()>(
        &mut theirs,
        "ACL SETUSER reader on >of-the-reader ~* +@read +@connection +@transaction +info",
    );
    let unchecked = "&ssl_check_hostname=false";
    for (served, trusted, query, expected) in [
        ("own", "own", "", "copied 1 keys"),
        ("own", "other", unchecked, "--from-cacert"),
        ("expired", "expired", "", "Expired"),
        ("signed", "own", "", "ssl_check_hostname=false"),
        ("signed", "own", unchecked, "copied 1 keys"),
        ("signed", "other", unchecked, "--from-cacert"),
    ] {
        let (served, own) = (path(served), path("own"));
        let files =
            format!("tls-cert-file {served} tls-key-file {served}.key tls-ca-cert-file {own}");
        ask::<()>(&mut theirs, &format!("CONFIG SET {files} tls-port {port}"));
        let files = [
            ("password-file", "password"),
            ("cacert", trusted),
            ("cert", "signed"),
            ("key", "signed.key"),
        ];
        let flags = files.map(|(flag, name)| format!("--from-{flag}={}", path(name)));
        let flags = Vec::from_iter(flags.iter().map(String::as_str).chain(["--replace"]));
        let (code, said) =
            import(&cluster, &format!("rediss://reader@127.0.0.1:{port}?db=0{query}"), &flags);
        assert!(said.contains(expected), "{served}, {trusted}: {said}");
        assert_eq!(code, if expected.starts_with("copied") { 0 } else { 2 }, "{said}");
    }
}
