//! Text that both the settings and the commands accept: addresses and quoted values.

use std::convert::Infallible;

/// Longest `host:port`, bytes: RFC 1035 allows 253 for a host name.
const ADDRESS_BYTES_MAX: usize = 260;

/// Not `https` or `rediss`: they ask for TLS, and must not get plain text.
const SCHEMES: [&str; 4] = ["http", "grpc", "redis", "tcp"];

/// Strips surrounding whitespace and quotes: env files pass both on.
pub fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let inside = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).map_or(text, str::trim)
}

/// Whether the address is `host:port` or `[v6]:port`. The host is resolved only when connecting.
pub fn is_host_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let bare_v6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    let spaced = address.chars().any(|c| c.is_whitespace() || c.is_control() || c == '/');
    !host.is_empty()
        && !bare_v6
        && !spaced
        && address.len() <= ADDRESS_BYTES_MAX
        && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// `host:port` of `http://host:port/`, as etcd's addresses are written.
pub fn without_scheme(text: &str) -> &str {
    let text = unquoted(text);
    match text.split_once("://") {
        Some((scheme, rest))
            if SCHEMES.iter().any(|it| it.eq_ignore_ascii_case(scheme)) && !rest.contains('@') =>
        {
            rest.strip_suffix('/').unwrap_or(rest)
        }
        _ => text,
    }
}

/// One item of `--addr`, for clap: `a:8080, http://b:8080` names `a:8080` and `b:8080`.
///
/// # Errors
/// None: a wrong address fails when connecting, and one address that answers is enough.
pub fn parse_address(text: &str) -> Result<String, Infallible> {
    Ok(without_scheme(text).to_owned())
}

/// The addresses among the items of `--addr`, which may be written as `cluster.seeds` is. A list without any address
/// stays as it is and fails when connecting: it must not select a default cluster.
pub fn address_list(mut items: Vec<String>) -> Vec<String> {
    if items.iter().any(|item| !item.is_empty()) {
        items.retain(|item| !item.is_empty());
    }
    split_again(&items).unwrap_or(items)
}

/// The items of a list that commas, spaces or semicolons separate. It may stand in quotes or brackets.
pub fn list_items(text: &str) -> impl Iterator<Item = &str> {
    let text = unquoted(text);
    let text = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    text.split(|c: char| c == ',' || c == ';' || c.is_whitespace()).filter(|item| !item.is_empty())
}

/// The addresses of a list that is separated by spaces or semicolons, or stands in brackets without quotes.
pub fn split_again(seeds: &[String]) -> Option<Vec<String>> {
    let all = seeds.join(",");
    let items = Vec::from_iter(list_items(&all).map(|item| without_scheme(item).to_owned()));
    (!items.is_empty() && items.iter().all(|item| is_host_port(item))).then_some(items)
}
