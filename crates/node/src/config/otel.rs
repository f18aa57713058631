//! The rules of section `tracing`, and the standard variables of OpenTelemetry that stand for its keys.
//!
//! A platform may set those variables for every program. So one that the node cannot follow gives a warning, and then
//! none of them counts.

use raftcache_admin_model::user_input::unquoted;
use raftcache_base::trace::{Collector, Exporter, TraceSettings, parse_headers};

use super::env_text::{self, switch};
use super::rules::Validator;
use super::spelling::is_allowed;
use super::{Config, Problem};

const SERVICE_NAME_BYTES_MAX: usize = 255;

/// A key, the variable that sets it, and the value.
type OtelSetting<'a> = (&'static str, &'static str, &'a str);

/// The problem of a value, phrased to follow "KEY is VALUE, ".
fn problem_of(key: &str, value: &str) -> Option<String> {
    match key {
        "tracing.endpoint" if value.trim().is_empty() => None,
        "tracing.endpoint" => Collector::parse(value).err().map(str::to_owned),
        "tracing.headers" => parse_headers(value).err(),
        "tracing.service_name" => (!(1..=SERVICE_NAME_BYTES_MAX).contains(&value.trim().len()))
            .then(|| format!("but 1 to {SERVICE_NAME_BYTES_MAX} bytes are allowed")),
        _ => (!is_allowed(key, &value.into())).then(|| "but not to a ratio from 0 to 1".to_owned()),
    }
}

impl Config {
    pub(super) fn check_tracing(&self, check: &mut Validator<'_>) {
        for (key, value) in [
            ("tracing.endpoint", self.tracing.endpoint.as_str()),
            ("tracing.headers", self.tracing.headers.expose()),
            ("tracing.service_name", &self.tracing.service_name),
        ] {
            let problem = problem_of(key, value);
            check.require(problem.is_none(), &[key], || problem.unwrap_or_default());
        }
    }
}

/// Gives an endpoint without a scheme the one of `OTEL_EXPORTER_OTLP_INSECURE`. Returns the warnings about TLS.
pub(super) fn choose_transport(
    tracing: &mut TraceSettings,
    env: &[(String, String)],
) -> Vec<String> {
    let Ok(Collector { address, .. }) = Collector::parse(&tracing.endpoint) else {
        return Vec::new();
    };
    let get = |option: &str| {
        ["TRACES_", ""].iter().find_map(|signal| {
            let name = format!("OTEL_EXPORTER_OTLP_{signal}{option}");
            let value = env_text::value(env, &name).filter(|it| !unquoted(it).is_empty())?;
            Some((name, value))
        })
    };
    let mut warnings = Vec::new();
    if !tracing.endpoint.contains("://") {
        match get("INSECURE") {
            Some((_, text)) if switch(text) == Some(true) => {}
            Some(_) => tracing.endpoint = format!("https://{address}"),
            // OpenTelemetry's default is TLS, but existing nodes reach their collectors without it.
            None => warnings.push(format!(
                "tracing.endpoint has no scheme, so spans and headers are sent in plaintext: write \
                 http://{address} or https://{address}"
            )),
        }
    }
    for (option, why) in [
        ("CERTIFICATE", "name the collector's CA in SSL_CERT_FILE"),
        ("CLIENT_CERTIFICATE", "the node shows no certificate to a collector"),
    ] {
        warnings.extend(get(option).map(|(name, _)| format!("{name} is ignored: {why}")));
    }
    warnings.extend(Exporter::warning(tracing));
    warnings
}

/// The settings that the `OTEL_*` variables give.
///
/// # Errors
/// The warning. It quotes no value that may hold credentials.
pub(super) fn settings(env: &[(String, String)]) -> Result<Vec<OtelSetting<'_>>, Problem> {
    let get = |name: &'static str| {
        Some((name, env_text::value(env, name).map(unquoted).filter(|it| !it.is_empty())?))
    };
    let refuse = |name, why: &str| {
        Err(Problem::of(name, format!("is {why}; the node ignores all OTEL_* variables")))
    };
    let is_other_exporter = get("OTEL_TRACES_EXPORTER")
        .is_some_and(|(_, names)| !names.to_ascii_lowercase().contains("otlp"));
    if is_other_exporter
        || get("OTEL_TRACES_SAMPLER").is_some_and(|(_, it)| it.eq_ignore_ascii_case("always_off"))
        || get("OTEL_SDK_DISABLED").is_some_and(|(_, text)| switch(text) == Some(true))
    {
        return Ok(Vec::new());
    }
    if let Some((name, protocol)) =
        get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL").or(get("OTEL_EXPORTER_OTLP_PROTOCOL"))
        && !protocol.eq_ignore_ascii_case("grpc")
    {
        return refuse(name, &format!("{protocol:?}, but only grpc is supported"));
    }
    let ratio = match get("OTEL_TRACES_SAMPLER") {
        None => get("OTEL_TRACES_SAMPLER_ARG"),
        Some((name, sampler)) => {
            match sampler.to_ascii_lowercase().trim_start_matches("parentbased_") {
                "always_on" => Some((name, "1")),
                "always_off" => Some((name, "0")),
                "traceidratio" => get("OTEL_TRACES_SAMPLER_ARG").or(Some((name, "1"))),
                _ => {
                    return refuse(
                        name,
                        &format!("{sampler:?}, not always_on, always_off or traceidratio"),
                    );
                }
            }
        }
    };
    let mut settings = Vec::new();
    for (key, variable) in [
        (
            "tracing.endpoint",
            get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or(get("OTEL_EXPORTER_OTLP_ENDPOINT")),
        ),
        (
            "tracing.headers",
            get("OTEL_EXPORTER_OTLP_TRACES_HEADERS").or(get("OTEL_EXPORTER_OTLP_HEADERS")),
        ),
        ("tracing.service_name", get("OTEL_SERVICE_NAME")),
        ("tracing.sample_ratio", ratio),
    ] {
        let Some((name, value)) = variable else { continue };
        match problem_of(key, value) {
            Some(why) if why.starts_with("but") => return refuse(name, &format!("set, {why}")),
            Some(why) => return refuse(name, &why),
            None => settings.push((key, name, value)),
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use raftcache_base::trace::Ratio;

    use crate::config::{Error, Loaded, Sources, load};

    fn with(variables: &str) -> Result<Loaded, Error> {
        let all = format!(
            "{variables} OTEL_EXPORTER_OTLP_ENDPOINT=http://c:4317 RAFTCACHE_NODE__ID=1 RAFTCACHE_CLUSTER__SEEDS=a:1"
        );
        let pairs = all.split(' ').filter_map(|pair| pair.split_once('='));
        load(&Sources {
            env: pairs.map(|(name, value)| (name.into(), value.into())).collect(),
            ..Sources::default()
        })
    }

    #[test]
    fn standard_variables_count_unless_a_key_is_set() {
        let loaded = with("OTEL_SERVICE_NAME=7 OTEL_EXPORTER_OTLP_HEADERS=k=hush OTEL_TRACES_SAMPLER=always_on RAFTCACHE_TRACING__SAMPLE_RATIO=5%").unwrap();
        let tracing = &loaded.config.tracing;
        assert_eq!(
            [&tracing.endpoint, &tracing.service_name, tracing.headers.expose()],
            ["http://c:4317", "7", "k=hush"]
        );
        assert_eq!(tracing.sample_ratio, Ratio::percent(5));
        assert!(!loaded.render().contains("hush"));
        assert!(!with("OTEL_SDK_DISABLED=true").unwrap().config.tracing.is_on());
        assert!(!with("OTEL_TRACES_SAMPLER=always_off").unwrap().config.tracing.is_on());
    }

    #[test]
    fn the_headers_of_one_collector_do_not_go_to_another() {
        let loaded =
            with("OTEL_EXPORTER_OTLP_HEADERS=k=hush RAFTCACHE_TRACING__ENDPOINT=http://d:4317");
        assert_eq!(loaded.unwrap().config.tracing.headers.expose(), "");
    }

    #[test]
    fn a_bad_standard_variable_warns_and_a_bad_key_is_refused() {
        for bad in [
            "PROTOCOL=http/protobuf",
            "TRACES_ENDPOINT=c:4318",
            "TRACES_ENDPOINT=u:hush@c",
            "HEADERS=hush",
        ] {
            let Loaded { config, warnings, .. } =
                with(&format!("OTEL_EXPORTER_OTLP_{bad}")).unwrap();
            let text = warnings.concat();
            assert!(
                !config.tracing.is_on() && text.contains("OTEL_*") && !text.contains("hush"),
                "{text}"
            );
        }
        for bad in [
            "ENDPOINT=c:4318",
            "ENDPOINT=u:hush@c",
            "HEADERS=hush",
            "SAMPLE_RATIO=50",
            "SAMPLE_RATIO=nan",
        ] {
            let text = with(&format!("RAFTCACHE_TRACING__{bad}")).unwrap_err().to_string();
            assert!(text.contains("tracing.") && !text.contains("hush"), "{text}");
        }
    }

    #[test]
    fn insecure_decides_only_for_an_endpoint_without_a_scheme() {
        for (variables, endpoint, warns) in [
            ("*TRACES_ENDPOINT=c:1 *INSECURE=false", "https://c:1", false),
            ("*TRACES_ENDPOINT=c *INSECURE=true *TRACES_INSECURE=False", "https://c:4317", false),
            ("RAFTCACHE_TRACING__ENDPOINT=c:1 *INSECURE=flase", "https://c:1", false),
            ("*TRACES_ENDPOINT=c:1 *INSECURE=true", "c:1", false),
            ("*TRACES_ENDPOINT=c:1 *INSECURE=", "c:1", true),
            ("*TRACES_ENDPOINT=https://c:1 *INSECURE=true", "https://c:1", false),
            ("*INSECURE=false", "http://c:4317", false),
        ] {
            let loaded = with(&variables.replace('*', "OTEL_EXPORTER_OTLP_")).unwrap();
            assert_eq!(loaded.config.tracing.endpoint, endpoint, "{variables}");
            assert_eq!(loaded.warnings.concat().contains("plaintext"), warns, "{variables}");
        }
    }
}
