//! What web pages send is refused, and what programs send is not.

use raftcache_front::testing::caller::{Caller, JSON};

const CHROME: (&str, &str) = (
    "user-agent",
    "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36",
);
const POWERSHELL: (&str, &str) = (
    "user-agent",
    "Mozilla/5.0 (Windows NT; Windows NT 10.0; en-US) WindowsPowerShell/5.1.19041.1",
);
/// What `fetch` of Node.js 20 adds.
const NODE_FETCH: [(&str, &str); 3] =
    [("user-agent", "node"), ("accept-language", "*"), ("sec-fetch-mode", "cors")];

/// Holds for a node and for a proxy in front of it.
pub async fn all(http: &Caller) {
    let (key, increment) = ("/cache/visits", "/cache/visits/increment");
    let rebound = ("host", "rebound.example:8081");
    let pages: [&[(&str, &str)]; 7] = [
        &[("origin", "https://other.example")],
        &[("origin", "http://127.0.0.1:1")],
        &[("origin", "null")],
        &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors")],
        &[rebound, ("origin", "http://rebound.example:8081")],
        &[rebound, ("sec-fetch-site", "same-origin")],
        &[rebound, CHROME],
    ];
    for headers in pages {
        for (method, path) in [
            ("POST", increment),
            ("POST", "/call"),
            ("PUT", key),
            ("GET", key),
            ("DELETE", "/cache?confirm=flush"),
            ("POST", "/admin/rebalance"),
            ("POST", "/admin/check"),
            ("GET", "/status"),
        ] {
            http.call(method, path, headers, "").await.is(403, "forbidden");
        }
    }
    // A page can change `User-Agent`, and its `GET` then has no sign of a browser.
    let disguised = [rebound, ("user-agent", "curl/8.5.0")];
    for path in [key, "/keys", "/status"] {
        http.call("GET", path, &disguised, "").await.is(403, "forbidden");
    }
    assert_eq!(http.call("GET", "/live", &disguised, "").await.status, 200);
    http.get(key).await.is(404, "not_found");

    let (own, proxy) = (format!("http://{}", http.addr), ("host", "cache.internal"));
    let allowed: [&[(&str, &str)]; 6] = [
        &[CHROME, ("origin", &own)],
        &[CHROME, ("origin", &own), ("sec-fetch-site", "same-origin"), JSON],
        &[CHROME, ("host", "localhost:8081"), ("sec-fetch-site", "none")],
        &[proxy, ("user-agent", "curl/8.5.0")],
        &[proxy, POWERSHELL],
        &[proxy, NODE_FETCH[0], NODE_FETCH[1], NODE_FETCH[2]],
    ];
    for (count, headers) in (1..).zip(allowed) {
        let sum = http.call("POST", increment, headers, "").await;
        assert_eq!(sum.json()["value"], count, "{headers:?}: {sum:?}");
    }
    assert_eq!(http.delete(key).await.status, 204);
}
