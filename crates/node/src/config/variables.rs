//! Classifies each `RAFTCACHE_*` variable: a setting, a variable that is read elsewhere, or a mistake to report.
//!
//! No message contains the value of an unknown variable: it may be a password.
//!
//! An unknown name with `__`, a near miss of a setting, and a value that is not UTF-8 stop the start. Other unknown
//! names give a warning. The variables of the command line, of Kubernetes services and of Compose are ignored, with a
//! warning if one seems meant for a setting that is missing.

use super::env_text::{PREFIX, SEPARATOR, variable};
use super::keys::Values;
use super::names::{closest, near};
use super::{Config, Problem, data_dir, published, short};

/// Read by the command line client.
const ADDR: &str = "RAFTCACHE_ADDR";
/// Our variables that are not configuration keys.
const OTHERS: [&str; 4] = [ADDR, "RAFTCACHE_CONFIG", short::SWITCH, published::VARIABLE];
/// Read by the command line client too; without the prefix.
const OF_CLIENTS: [&str; 8] =
    ["TLS", "CACERT", "CERT", "KEY", "TLS_SERVER_NAME", "USER", "PASSWORD", "PASSWORD_FILE"];
/// A variable of the client that may be meant for the node: the key to suggest, and others that have its effect.
const MISTAKEN_FOR: [(&str, &[&str]); 3] = [
    ("RAFTCACHE_PASSWORD", &["auth.password", "auth.password_file", "auth.acl_file"]),
    ("RAFTCACHE_PASSWORD_FILE", &["auth.password_file", "auth.password", "auth.acl_file"]),
    ("RAFTCACHE_TLS", &["tls.cert"]),
];

/// The variables of `docker-compose.yml` other than its ports, without the prefix, each with the key that it sets
/// there. If that key is not set, the user meant the variable for the node itself.
const OF_COMPOSE: [(&str, Option<&str>); 8] = [
    ("IMAGE", None),
    ("MEMORY", None),
    ("NOFILE", None),
    ("BIND", Some("listen.grpc")),
    ("HOST", Some("advertise.grpc")),
    ("MAXMEMORY", Some("cluster.maxmemory")),
    ("MAXMEMORY_POLICY", Some("cluster.eviction")),
    ("SHARD_SIZE_MAX", Some("cluster.shard_size_max")),
];

pub(super) enum VariableKind {
    /// Has the form of a setting: `RAFTCACHE_NODE__ID` is `node.id`. The key may not exist.
    Key(String),
    /// One edit away from the given variable, and refused.
    Misspelled(String),
    /// Has the prefix, but nothing reads it.
    Unknown,
    /// Read elsewhere, or by another program.
    Foreign,
}

/// The variables of this process, and a problem for each of ours that is not UTF-8.
pub(super) fn of_process() -> (Vec<(String, String)>, Vec<Problem>) {
    let (mut env, mut problems) = (Vec::new(), Vec::new());
    for (name, value) in std::env::vars_os() {
        let shown = name.to_string_lossy();
        match name.to_str().zip(value.to_str()) {
            Some((name, value)) => env.push((name.to_owned(), value.to_owned())),
            None if shown.starts_with(PREFIX) && !OTHERS.contains(&&*shown) => {
                let name = shown.escape_debug().to_string();
                problems.push(Problem::of(&name, "is not UTF-8".to_owned()));
            }
            None => {}
        }
    }
    (env, problems)
}

/// Whether Kubernetes set the variable for a service whose name starts with `raftcache`.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_protocol = |word: &str| ["TCP", "UDP", "SCTP"].contains(&word);
    let is_url = value.split_once("://").is_some_and(|(it, _)| is_protocol(&it.to_uppercase()));
    (name.ends_with("_PORT") && is_url)
        || words.windows(2).any(|pair| matches!(pair, ["SERVICE", "HOST" | "PORT"]))
        || words.windows(3).any(|three| three[0] == "PORT" && is_protocol(three[2]))
}

pub(super) fn meaning(name: &str, value: &str, defaults: &Values) -> VariableKind {
    let Some(rest) = name.strip_prefix(PREFIX) else {
        let has_prefix = name.trim().to_ascii_uppercase().starts_with(PREFIX);
        return if has_prefix { VariableKind::Unknown } else { VariableKind::Foreign };
    };
    if OTHERS.contains(&name) || OF_CLIENTS.contains(&rest) || is_service_link(name, value) {
        return VariableKind::Foreign;
    }
    let key = rest.to_ascii_lowercase();
    if key.contains(SEPARATOR) || defaults.contains_key(&key) {
        return VariableKind::Key(key.replace(SEPARATOR, "."));
    }
    let mut known = defaults.keys().map(|key| variable(key)).chain(OTHERS.map(str::to_owned));
    let meant = known.find(|known| near(name, &known.replace(SEPARATOR, "_")));
    meant.map_or(VariableKind::Unknown, VariableKind::Misspelled)
}

/// `Some` for a variable of `docker-compose.yml`, with its key.
fn of_compose(rest: &str) -> Option<Option<&'static str>> {
    let is_port = rest.split_once("_PORT_").is_some_and(|(protocol, node)| {
        ["GRPC", "HTTP", "RESP", "RESP_CLUSTER", "RESP_SENTINEL", "SENTINEL"].contains(&protocol)
            && node.parse::<u16>().is_ok()
    });
    let known = OF_COMPOSE.iter().find(|(name, _)| *name == rest).map(|(_, key)| *key);
    known.or(is_port.then_some(None))
}

/// The keys that an unknown name may stand for. `rest`: in capitals, without the prefix.
fn guessed<'a>(rest: &str, defaults: &'a Values) -> Vec<&'a str> {
    if let Some(key) = of_compose(rest).flatten().or(short::key_of(rest)) {
        return vec![key];
    }
    let name = rest.to_ascii_lowercase().replace(SEPARATOR, ".");
    let ending = format!(".{name}");
    let mut keys: Vec<&str> =
        defaults.keys().map(String::as_str).filter(|key| key.ends_with(&ending)).collect();
    if keys.is_empty() {
        keys.extend(closest(&name, defaults.keys()));
    }
    keys
}

/// A warning for each variable that looks like ours and that nothing reads. `is_given`: whether a source has set a key.
pub(super) fn ignored(
    env: &[(String, String)],
    defaults: &Values,
    is_given: impl Fn(&str) -> bool,
) -> Vec<Problem> {
    let warning = |(name, value): &(String, String)| {
        if let Some((_, keys)) = MISTAKEN_FOR.iter().find(|(known, _)| known == name)
            && !keys.iter().any(|key| is_given(key))
        {
            let meant = variable(keys[0]);
            let problem =
                format!("is for clients and does not protect this node; did you mean {meant}?");
            return Some(Problem::of(name, problem));
        }
        if name == data_dir::VARIABLE
            || !matches!(meaning(name, value, defaults), VariableKind::Unknown)
        {
            return None;
        }
        let capitals = name.trim().to_ascii_uppercase();
        let rest = capitals.strip_prefix(PREFIX)?;
        if of_compose(rest).is_some_and(|key| key.is_none_or(&is_given)) {
            return None;
        }
        let meant: Vec<String> = guessed(rest, defaults).into_iter().map(variable).collect();
        let mut problem = "is no setting and is ignored".to_owned();
        if !meant.is_empty() {
            problem.push_str(&format!("; did you mean {}?", meant.join(" or ")));
        }
        Some(Problem::of(&name.escape_debug().to_string(), problem))
    };
    env.iter().filter_map(warning).collect()
}

/// A warning for each variable of this process that is meant for a node: `raftcache dev` reads none.
pub fn ignored_by_dev() -> Vec<String> {
    let defaults = Config::default().values();
    let (env, not_unicode) = of_process();
    let mut warnings = Vec::from_iter(not_unicode.iter().map(Problem::to_string));
    for (name, value) in &env {
        let is_for_a_node = match meaning(name, value, &defaults) {
            VariableKind::Key(_) | VariableKind::Misspelled(_) => true,
            VariableKind::Unknown => {
                !matches!(name.strip_prefix(PREFIX).and_then(of_compose), Some(None))
            }
            VariableKind::Foreign => name != ADDR && OTHERS.contains(&name.as_str()),
        };
        if is_for_a_node {
            let name = name.escape_debug();
            warnings.push(format!("{name} is ignored: raftcache dev takes its flags only"));
        }
    }
    warnings
}
