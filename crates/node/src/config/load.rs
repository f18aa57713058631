//! Loads the configuration: defaults < TOML file < environment < flags. Each key is parsed separately, so that all
//! problems are reported at once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use raftcache_core::types::commands::fields::GivenLimits;
use toml::{Table, Value};

use super::env_text::{self, variable};
use super::keys::{SECRET_KEYS, Values, flat, read};
use super::names::closest;
use super::security::{readings_of, secret_problem};
use super::spelling::{self, readings};
use super::variables::{self, VariableKind};
use super::{Config, Error, Problem, data_dir, otel, published, short, toml_file};

/// The inputs of a configuration. The environment is passed in, so that tests have their own.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The TOML file.
    pub file: Option<PathBuf>,
    /// Name and value of every environment variable; those that are not ours are ignored.
    pub env: Vec<(String, String)>,
    /// Flags, later ones win.
    pub flags: Vec<Override>,
}

/// One key set by a flag.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Override {
    /// The flag as it is shown to the user, for example `--node-id`.
    pub flag: String,
    /// Key, for example `node.id`.
    pub key: String,
    /// Value, written as in the environment.
    pub value: String,
}

/// A valid configuration, and where each value came from.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    /// Settings that are allowed but probably unintended.
    pub warnings: Vec<String>,
    /// Keys that are missing here have their defaults.
    value_sources: BTreeMap<String, ValueSource>,
}

/// The source of a value.
#[derive(Clone, Debug)]
enum ValueSource {
    File(String),
    Variable(String),
    Flag(String),
}

impl std::fmt::Display for ValueSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ValueSource::File(path) => f.write_str(path),
            ValueSource::Variable(name) => write!(f, "environment {name}"),
            ValueSource::Flag(flag) => write!(f, "flag {flag}"),
        }
    }
}

impl ValueSource {
    /// The key as this source spells it.
    fn spelled(&self, key: &str) -> String {
        match self {
            ValueSource::Variable(_) => variable(key),
            ValueSource::File(_) | ValueSource::Flag(_) => key.to_owned(),
        }
    }
}

/// Reads the file, the flags and the environment of this process.
///
/// # Errors
/// Fails as [`load`] does.
pub fn load_for_process(file: Option<PathBuf>, flags: Vec<Override>) -> Result<Loaded, Error> {
    let (env, not_unicode) = variables::of_process();
    // Without such a variable, the node could start without its password.
    if !not_unicode.is_empty() {
        return Err(Error(not_unicode));
    }
    load(&Sources { file, env, flags })
}

impl Loaded {
    /// Where the value of `key` came from, in words.
    pub fn origin(&self, key: &str) -> String {
        self.value_sources.get(key).map_or_else(|| "default".to_owned(), ValueSource::to_string)
    }
}

/// Reads all sources and checks the result.
///
/// # Errors
/// Every invalid key of every source.
pub fn load(sources: &Sources) -> Result<Loaded, Error> {
    let mut reader =
        SourceReader { defaults: Config::default().values(), ..SourceReader::default() };
    reader.otel(&sources.env);
    if published::is_on_loopback(&sources.env) {
        let origin = ValueSource::Variable(published::VARIABLE.to_owned());
        reader.set("auth.protected_mode", &[false.into()], origin);
    }
    let otel_endpoint = reader.values.get("tracing.endpoint").cloned();
    let is_file_readable = sources.file.as_ref().is_none_or(|path| reader.file(path));
    let short_names = reader.short_names(&sources.env);
    for (name, value) in &sources.env {
        reader.variable(name, value);
    }
    for Override { flag, key, value } in &sources.flags {
        let key = spelling::key(key);
        reader.set(&key, &readings_of(&key, value), ValueSource::Flag(flag.clone()));
    }
    if short_names {
        reader.reply_limit(&sources.env);
    }
    if otel_endpoint.is_some() && otel_endpoint.as_ref() != reader.values.get("tracing.endpoint") {
        reader.drop_otel_headers();
    }
    reader.warn_of_empty_secrets();
    let SourceReader { values, mut value_sources, unparsed, mut problems, mut ignored, defaults } =
        reader;
    let is_given = |key: &str| value_sources.contains_key(key);
    ignored.extend(variables::ignored(&sources.env, &defaults, is_given));
    let mut config = read(values).expect("each of the values was read by itself");
    config.cluster.sets_reads = is_given("cluster.linearizable_reads");
    config.resp.sets_standalone = is_given("resp.standalone");
    let mut warnings = config.normalize_addresses();
    warnings.extend(config.log.normalize());
    warnings.extend(config.normalize_shards(is_given("cluster.shards")));
    // An env file with Windows line ends leaves one on every value.
    config.node.zone.truncate(config.node.zone.trim_end_matches(['\r', '\n']).len());
    // If the file is unreadable, the rules cannot be checked.
    let broken = if is_file_readable { config.problems(&unparsed) } else { Vec::new() };
    problems.extend(broken.into_iter().map(|problem| {
        let from =
            value_sources.get(&problem.key).map_or("default".to_owned(), ValueSource::to_string);
        Problem { from, ..problem }
    }));
    if !problems.is_empty() {
        // An ignored variable may be why a key is missing.
        problems.extend(ignored);
        return Err(Error(problems));
    }
    warnings.extend(ignored.iter().map(Problem::to_string));
    resolve_directories(&mut config, &sources.env, &mut value_sources, &mut warnings)?;
    warnings.extend(otel::choose_transport(&mut config.tracing, &sources.env));
    warnings.extend(config.warnings());
    config.limits.given = GivenLimits::of(|setting| value_sources.contains_key(setting.name()));
    Ok(Loaded { config, warnings, value_sources })
}

fn resolve_directories(
    config: &mut Config,
    env: &[(String, String)],
    value_sources: &mut BTreeMap<String, ValueSource>,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let home = env_text::value(env, "HOME");
    config.tier.dir = data_dir::expand(&config.tier.dir.to_string_lossy(), home);
    let is_given = value_sources.contains_key(data_dir::KEY);
    let resolved = data_dir::resolve(&mut config.node, is_given, env, warnings);
    if resolved.map_err(|problem| Error(vec![problem]))? {
        value_sources
            .insert(data_dir::KEY.to_owned(), ValueSource::Variable(data_dir::VARIABLE.to_owned()));
    }
    Ok(())
}

/// Collects values and problems from the sources.
#[derive(Default)]
struct SourceReader {
    defaults: Values,
    values: Values,
    value_sources: BTreeMap<String, ValueSource>,
    /// Keys whose value cannot be parsed.
    unparsed: BTreeSet<String>,
    problems: Vec<Problem>,
    /// Variables that have no effect, and do not keep the node from starting.
    ignored: Vec<Problem>,
}

impl SourceReader {
    /// Reads the file. Returns false if it is unreadable or not TOML.
    fn file(&mut self, path: &Path) -> bool {
        let origin = ValueSource::File(path.display().to_string());
        let table = match toml_file::read(path) {
            Ok(table) => table,
            Err(problem) => {
                self.problems.push(Problem::of(&origin.to_string(), problem));
                return false;
            }
        };
        let mut seen = BTreeSet::new();
        for (key, value) in flat(table) {
            let key = spelling::key(&key);
            if !seen.insert(key.clone()) {
                let problem = "is given twice, in different spellings".to_owned();
                self.problems.push(Problem { key, problem, from: origin.to_string() });
                continue;
            }
            self.set(&key, &[value], origin.clone());
        }
        true
    }

    /// Reads the variables of OpenTelemetry. Every other source wins.
    fn otel(&mut self, env: &[(String, String)]) {
        match otel::settings(env) {
            Ok(settings) => {
                for (key, name, value) in settings {
                    self.set(key, &[value.into()], ValueSource::Variable(name.to_owned()));
                }
            }
            Err(warning) => self.ignored.push(warning),
        }
    }

    /// They may hold the credentials of a collector that the node does not use.
    fn drop_otel_headers(&mut self) {
        let source = self.value_sources.get("tracing.headers");
        if matches!(source, Some(ValueSource::Variable(name)) if name.starts_with("OTEL_")) {
            self.values.remove("tracing.headers");
            self.value_sources.remove("tracing.headers");
        }
    }

    /// Reads the variable names of other caches, and returns whether they are enabled. The full names win.
    fn short_names(&mut self, env: &[(String, String)]) -> bool {
        match short::is_on(env) {
            Ok(true) => {}
            Ok(false) => return false,
            Err(problem) => {
                self.problems.push(problem);
                return false;
            }
        }
        for (name, value) in env {
            match short::meaning(name, value) {
                Some(Ok((key, value))) => {
                    self.set(key, &readings(&value), ValueSource::Variable(name.clone()));
                }
                Some(Err(problem)) => self.problems.push(problem),
                None => {}
            }
        }
        true
    }

    /// Reads `MAX_SEND_MSG_SIZE`. Existing nodes run with any value of it, so it overrides nothing and never prevents a
    /// start.
    fn reply_limit(&mut self, env: &[(String, String)]) {
        let (name, key) = short::REPLY_LIMIT;
        let Some(text) = env_text::value(env, name) else { return };
        let value = spelling::value(key, &self.defaults[key], &readings(text));
        let why = match (value, self.value_sources.get(key)) {
            (Ok(value), Some(_)) if spelling::same(key, &value, &self.values[key]) => return,
            (_, Some(origin)) => format!("{key} is set by {origin}"),
            (Ok(value), None) if spelling::is_allowed(key, &value) => {
                self.values.insert(key.to_owned(), value);
                self.value_sources.insert(key.to_owned(), ValueSource::Variable(name.to_owned()));
                return;
            }
            (_, None) => format!("it is {text:?}, but {key} allows {}", Config::ranges()[key]),
        };
        self.ignored.push(Problem::of(name, format!("is ignored: {why}")));
    }

    fn variable(&mut self, name: &str, value: &str) {
        match variables::meaning(name, value, &self.defaults) {
            VariableKind::Key(key) => {
                self.set(&key, &readings_of(&key, value), ValueSource::Variable(name.to_owned()))
            }
            VariableKind::Misspelled(meant) => {
                let problem = format!("is no setting; did you mean {meant}?");
                self.problems.push(Problem::of(name, problem));
            }
            // `variables::ignored` warns of the unknown ones.
            VariableKind::Unknown | VariableKind::Foreign => {}
        }
    }

    /// An unset shell variable gives an empty secret, which protects nothing.
    fn warn_of_empty_secrets(&mut self) {
        for key in SECRET_KEYS {
            if let Some(origin) = self.value_sources.get(key)
                && self.values[key].as_str() == Some("")
                && !matches!(origin, ValueSource::File(_))
            {
                let problem = "is empty, which means not set".to_owned();
                self.ignored.push(Problem::of(&origin.spelled(key), problem));
            }
        }
    }

    /// Sets the key to the first reading that is valid for it.
    fn set(&mut self, key: &str, readings: &[Value], origin: ValueSource) {
        let Some(default) = self.defaults.get(key) else {
            return self.unknown(key, readings, &origin);
        };
        let joined = spelling::joined(key, &readings[0]);
        let readings = joined.as_ref().map_or(readings, std::slice::from_ref);
        if let Some(problem) = secret_problem(key, &readings[0]) {
            let from = origin.to_string();
            return self.problems.push(Problem { from, ..Problem::of(key, problem.to_owned()) });
        }
        match spelling::value(key, default, readings) {
            Ok(value) => {
                self.values.insert(key.to_owned(), value);
                self.value_sources.insert(key.to_owned(), origin);
            }
            Err(why) => {
                let range = Config::ranges().remove(key);
                let allowed = range.map_or(String::new(), |range| format!("; {range} is allowed"));
                let problem = format!("is {}, {why}{allowed}", readings[0]);
                let from = origin.to_string();
                self.problems.push(Problem { key: key.to_owned(), problem, from });
                self.unparsed.insert(key.to_owned());
            }
        }
    }

    fn unknown(&mut self, key: &str, readings: &[Value], origin: &ValueSource) {
        let is_section = self.defaults.keys().any(|known| known.starts_with(&format!("{key}.")));
        let problem = if is_section {
            if readings.iter().any(|value| value.as_table().is_some_and(Table::is_empty)) {
                return;
            }
            "is a section, not a key".to_owned()
        } else {
            match closest(key, self.defaults.keys()) {
                Some(meant) => format!("is no setting; did you mean {}?", origin.spelled(meant)),
                None => "is no setting".to_owned(),
            }
        };
        let key = origin.spelled(key);
        // A variable's name already identifies the source.
        let from = match origin {
            ValueSource::Variable(_) => String::new(),
            ValueSource::File(_) | ValueSource::Flag(_) => origin.to_string(),
        };
        self.problems.push(Problem { key, problem, from });
    }
}
