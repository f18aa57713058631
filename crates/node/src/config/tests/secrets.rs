//! Secrets are taken as written and never printed; the rules of TLS.

use super::*;

#[test]
fn a_secret_is_taken_as_written_and_is_not_printed() {
    for text in ["0071", "1e3", "TRUE", "[12]", "\"hunter\"", "'a' # b", " hunter=\\n "] {
        let env = [lone_node(), env(&[("RAFTCACHE_AUTH__PASSWORD", text)])].concat();
        let flags = vec![set("Cluster.Secret", text)];
        let loaded = load(&Sources { file: None, env, flags }).unwrap();
        assert_eq!(
            [loaded.config.auth.password.expose(), loaded.config.cluster.secret.expose()],
            [text; 2]
        );
        assert!(!format!("{loaded:?}{}", loaded.render()).contains(text), "{text}");
        let problems = told(&loaded.render(), &[], vec![]).concat();
        assert_eq!(problems.matches("is the placeholder").count(), 2, "{problems}");
        let error = loaded.config.load_security().unwrap_err().to_string();
        assert!(error.contains("less than 16 bytes") && !error.contains(text), "{error}");
    }
}

#[test]
fn no_error_quotes_a_secret() {
    for toml in [
        "auth.password = 471147",
        "sentinel.password = 471147",
        "auth.password = ['471147']",
        "[auth]\npassword = x471147",
        "[auth]\npasword = \"471147",
        "[auth]\npasword = '471147'",
        "[auth]\npassword = 'a'\npassword = '471147'",
        "auth = { password = '471147', }}",
        "auth = '471147'",
        "requirepass 471147",
        "cluster.secret = \"\"\"\n471147\\q\n\"\"\"",
        "cluster.secret = '471147'\ncluster.secret_file = 'file'",
        "tls.key = '-----BEGIN PRIVATE KEY----- 471147'",
    ] {
        let problems = told(toml, &[], vec![]).concat();
        assert!(!problems.is_empty() && !problems.contains("471147"), "{toml}: {problems}");
    }
    assert!(
        told("[node]\nzone = west", &[], vec![])[0].contains("zone = west"),
        "other lines are shown"
    );
}

#[test]
fn settings_that_protect_nothing_are_reported() {
    for (toml, problem) in [
        ("tls.resp = 'on'", "tls.resp is on, but tls.cert is not set"),
        ("tls = { cert = 'c', http = 'mutual' }", "tls.http is mutual, but tls.ca is not set"),
        ("tls = { cert = 'c', peer = 'prefer' }", "tls.peer is prefer, but tls.ca is not set"),
    ] {
        assert_eq!(told(toml, &[], vec![]), [format!("{problem} (from node.toml)")]);
    }
    for (name, value, warning) in [
        ("RAFTCACHE_TLS__CERT", "c", "the peer port accepts nodes without proof"),
        ("RAFTCACHE_AUTH__PASSWORD", "", "is empty, which means not set"),
    ] {
        let env = [lone_node(), env(&[(name, value), ("RAFTCACHE_CACERT", "ca.crt")])].concat();
        let warnings = load(&Sources { env, ..Sources::default() }).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].contains(warning), "{warnings:?}");
    }
}

#[test]
fn a_node_does_not_start_open_because_a_variable_is_misspelled() {
    for meant in ["TLS__CERT", "AUTH__PASSWORD", "CLUSTER__SECRET", "CLUSTER__EVICTION"] {
        let name = format!("RAFTCACHE_{}", meant.replace("__", "_"));
        let env = [lone_node(), env(&[(&name, "x")])].concat();
        let error = load(&Sources { env, ..Sources::default() }).unwrap_err().to_string();
        assert!(error.contains(&format!("did you mean RAFTCACHE_{meant}?")), "{error}");
    }
}
