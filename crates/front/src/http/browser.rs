//! Keeps foreign web pages away from the node. A cluster may have no users, and a browser sends requests for any
//! page to any address that it reaches, `localhost` included.
//!
//! Two kinds of request are refused: those for a page of another origin, and those under a host name that is
//! not the cluster's. The second is DNS rebinding: a page points its own name at the node, and then counts as
//! the same origin.
//!
//! A page can disguise a `GET` as another program's. So while `default` needs no password, public host names are
//! checked for all programs. Otherwise they may send any `Host`, as they do behind proxies.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use raftcache_core::cluster::table::RoutingTable;

use super::http_options::HttpOptions;
use super::problem::{Problem, ProblemKind};

/// Fetch Metadata (<https://www.w3.org/TR/fetch-metadata/>). Browsers send it over HTTPS and to loopback only.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Nobody can register a name below these: RFC 6762, ICANN's resolution 2024.07.29.06, and the services of Kubernetes.
const PRIVATE_DOMAINS: [&str; 3] = ["local", "internal", "svc"];

/// Most bytes of a header that an error repeats.
const QUOTED_BYTES_MAX: usize = 200;

/// Whether a browser sent the request. `Sec-Fetch-Mode` is no sign of one: `fetch` of Node.js sends it too.
///
/// A `GET` of the same origin over plain HTTP has neither `Origin` nor Fetch Metadata, so `User-Agent` counts as
/// well. Every browser names Gecko there; programs that only begin with `Mozilla/`, such as PowerShell, do not.
pub(super) fn is_browser(headers: &HeaderMap) -> bool {
    let agent = || headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    headers.contains_key(header::ORIGIN)
        || headers.contains_key(SEC_FETCH_SITE)
        || agent().is_some_and(|agent| agent.starts_with("Mozilla/") && agent.contains("Gecko"))
}

/// The `Host` of a request, if a stranger could own that name.
pub(super) fn public_host(headers: &HeaderMap) -> Option<&str> {
    let host = headers.get(header::HOST)?.to_str().ok()?;
    // Browsers take a host whose last label is a number for an address.
    let (_, top) = host_of(host).rsplit_once('.')?;
    let is_private = top.bytes().all(|byte| byte.is_ascii_digit())
        || PRIVATE_DOMAINS.iter().any(|domain| top.eq_ignore_ascii_case(domain));
    (!is_private).then_some(host)
}

/// A browser answers a `Basic` challenge with its own password prompt. A page that has a sign-in form sends
/// `X-Requested-With`, and gets a scheme that browsers do not know.
pub(super) fn without_password_prompt(request: &HeaderMap, mut refusal: Response) -> Response {
    if request.contains_key("x-requested-with")
        && is_browser(request)
        && let Some(challenge) = refusal.headers_mut().get_mut(header::WWW_AUTHENTICATE)
    {
        *challenge = HeaderValue::from_static(r#"xBasic realm="raftcache""#);
    }
    refusal
}

/// The host names under which a browser may reach this node, beside those of the routing table.
#[derive(Debug)]
pub(super) struct BrowserPolicy {
    hosts: Vec<String>,
}

impl BrowserPolicy {
    /// Allows the configured names and the name of this machine.
    pub(super) fn new(options: &HttpOptions, machine: Option<String>) -> Self {
        BrowserPolicy { hosts: options.allowed_hosts.iter().cloned().chain(machine).collect() }
    }

    /// Checks the request of a browser.
    ///
    /// # Errors
    /// `forbidden` if its host is not the cluster's, or a page of another origin sent it.
    pub(super) fn check(
        &self,
        method: &Method,
        headers: &HeaderMap,
        table: &RoutingTable,
    ) -> Result<(), Problem> {
        let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or(""));
        let host = text(header::HOST).unwrap_or("");
        if !self.is_ours(host, table) {
            return Err(ProblemKind::Forbidden.problem(format!(
                "a browser may not use the host name \"{}\"; use an IP address, or add the name to \
                 http.allowed_hosts",
                quoted(headers.get(header::HOST))
            )));
        }
        let allowed = match (text(SEC_FETCH_SITE), text(header::ORIGIN)) {
            (None | Some("same-origin" | "none"), None) => true,
            (None, Some(origin)) => {
                authority(origin).is_some_and(|from| same_authority(from, host))
            }
            // The browser has compared the origins, and a proxy may have changed `Host` since.
            (Some("same-origin" | "none"), Some(origin)) => {
                authority(origin).is_some_and(|from| self.is_ours(from, table))
            }
            // The user followed a link. The page that has the link cannot read the answer.
            (Some(_), None) => method == Method::GET && text(SEC_FETCH_DEST) == Some("document"),
            (Some(_), Some(_)) => false,
        };
        if allowed {
            return Ok(());
        }
        let (name, value) = match headers.get(header::ORIGIN) {
            Some(origin) => ("Origin", Some(origin)),
            None => ("Sec-Fetch-Site", headers.get(SEC_FETCH_SITE)),
        };
        Err(ProblemKind::Forbidden.problem(format!(
            "a web page of another origin may not use this server ({name}: {})",
            quoted(value)
        )))
    }

    /// Checks the `public_host` of a request that needs no password.
    ///
    /// # Errors
    /// `forbidden` if the host is not the cluster's.
    pub(super) fn check_without_password(
        &self,
        host: &str,
        table: &RoutingTable,
    ) -> Result<(), Problem> {
        if self.is_ours(host, table) {
            return Ok(());
        }
        Err(ProblemKind::Forbidden.problem(format!(
            "a node without a password does not serve the host name \"{host:.QUOTED_BYTES_MAX$}\", which a web \
             page could use; set auth.password, use an IP address, or add the name to http.allowed_hosts"
        )))
    }

    /// Whether no stranger can point the host of `authority` at this node. The port does not matter for that.
    fn is_ours(&self, authority: &str, table: &RoutingTable) -> bool {
        let host = host_of(authority);
        let same = |address: &String| host_of(address).eq_ignore_ascii_case(host);
        let mut advertised = table
            .nodes
            .values()
            .flat_map(|node| [&node.http_addr, &node.grpc_addr, &node.resp_addr, &node.peer_addr]);
        // Names below `localhost` are always loopback (RFC 6761, section 6.3).
        let local =
            host.rsplit('.').next().is_some_and(|top| top.eq_ignore_ascii_case("localhost"));
        let address = host.parse::<IpAddr>().is_ok();
        !host.is_empty()
            && (address || local || self.hosts.iter().any(same) || advertised.any(same))
    }
}

/// `host[:port]` of an origin; `None` for `null` and for other schemes.
fn authority(origin: &str) -> Option<&str> {
    origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"))
}

/// The host of `host[:port]`, without the brackets of an IPv6 address or the final dot of a name.
fn host_of(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(address) => address.split_once(']').map_or("", |(address, _)| address),
        None => authority.split_once(':').map_or(authority, |(host, _)| host).trim_end_matches('.'),
    }
}

/// Browsers leave a default port out, and proxies may put it into `Host`.
fn same_authority(origin: &str, host: &str) -> bool {
    let bare = host.strip_suffix(":80").or_else(|| host.strip_suffix(":443"));
    origin.eq_ignore_ascii_case(host) || bare.is_some_and(|bare| origin.eq_ignore_ascii_case(bare))
}

fn quoted(value: Option<&HeaderValue>) -> String {
    let bytes = value.map_or(&[][..], HeaderValue::as_bytes);
    String::from_utf8_lossy(&bytes[..bytes.len().min(QUOTED_BYTES_MAX)]).into_owned()
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::NodeInfo;
    use raftcache_core::types::NodeId;

    use super::*;

    const FIREFOX: &str = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0";

    fn passes(method: Method, host: &str, more: &[(&'static str, &str)]) -> bool {
        let mut headers = HeaderMap::new();
        for (name, value) in [("host", host)].iter().chain(more) {
            headers.insert(*name, value.parse().unwrap());
        }
        let node = NodeInfo {
            store_id: 1,
            peer_addr: "node2:9001".to_owned(),
            grpc_addr: String::new(),
            http_addr: "two.example:8081".to_owned(),
            zone: "a".to_owned(),
            resp_addr: String::new(),
            weight: 1,
        };
        let table = RoutingTable { nodes: [(NodeId(2), node)].into(), ..RoutingTable::default() };
        let options = HttpOptions { allowed_hosts: vec!["cache.example".to_owned()] };
        let policy = BrowserPolicy::new(&options, Some("machine".to_owned()));
        !is_browser(&headers) || policy.check(&method, &headers, &table).is_ok()
    }

    #[test]
    fn a_browser_must_use_an_address_or_a_name_of_the_cluster() {
        let get = |host| passes(Method::GET, host, &[("user-agent", FIREFOX)]);
        for ours in [
            "127.0.0.1:8081",
            "10.1.2.3",
            "[::1]:8081",
            "LOCALHOST:8081",
            "app.localhost",
            "machine:8081",
            "node2:8081",
            "two.example",
            "Cache.Example.:443",
        ] {
            assert!(get(ours), "{ours}");
        }
        for foreign in [
            "other.example:8081",
            "localhost.other.example",
            "notlocalhost",
            "127.0.0.1.other.example",
            "www.cache.example",
            "[::1",
            ":8081",
            "",
        ] {
            assert!(!get(foreign), "{foreign}");
        }
    }

    #[test]
    fn only_a_name_that_a_stranger_can_register_is_public() {
        let is_public = |host: &str| {
            public_host(&HeaderMap::from_iter([(header::HOST, host.parse().unwrap())])).is_some()
        };
        for private in ["10.1.2.3:8081", "[::1]", "cache", "a.b.svc:80", "a.cluster.LOCAL.", ""] {
            assert!(!is_public(private), "{private}");
        }
        for public in ["other.example.:8081", "127.0.0.1.other.example", "internal.example"] {
            assert!(is_public(public), "{public}");
        }
    }

    #[test]
    fn an_origin_must_be_the_host_with_its_port() {
        let post = |host, origin| passes(Method::POST, host, &[("origin", origin)]);
        assert!(post("localhost:8081", "http://localhost:8081"));
        assert!(post("[::1]:8081", "http://[::1]:8081"));
        assert!(post("cache.example:443", "https://cache.example"));
        for origin in ["http://localhost:3000", "http://localhost", "null", "", "file://"] {
            assert!(!post("localhost:8081", origin), "{origin}");
        }
        assert!(!post("localhost", "http://localhost:3000"));
    }

    #[test]
    fn fetch_metadata_decides_behind_a_proxy_that_changes_the_host() {
        let post = |site, origin| {
            passes(Method::POST, "10.0.0.1:8081", &[("sec-fetch-site", site), ("origin", origin)])
        };
        assert!(post("same-origin", "https://cache.example"));
        assert!(!post("same-origin", "https://other.example"));
        assert!(!post("same-site", "https://cache.example"));
        assert!(!post("cross-site", "http://10.0.0.1:8081"));
    }

    #[test]
    fn another_site_may_link_to_a_page_and_nothing_else() {
        let from_afar = |method, dest| {
            passes(
                method,
                "localhost",
                &[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", dest)],
            )
        };
        assert!(from_afar(Method::GET, "document"));
        assert!(!from_afar(Method::POST, "document"));
        for dest in ["script", "image", "iframe", "empty"] {
            assert!(!from_afar(Method::GET, dest), "{dest}");
        }
    }
}
