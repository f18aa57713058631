//! Serves the files of the console. They hold no data, so they need no user: the page signs in to the public API.

use axum::extract::Path;
use axum::extract::rejection::PathRejection;
use axum::http::{HeaderName, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};

/// Only the node's own files run, and they reach only the node. Trusted Types without a policy make the browser refuse
/// every string as markup. No page may frame the console, because its buttons give orders.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Lists the name, media type and text of each file. Its folder is no part of its address.
macro_rules! files {
    ($($media_type:literal in $folder:literal: $($name:literal)*;)*) => {
        &[$($(($name, $media_type, include_str!(concat!($folder, $name))),)*)*]
    };
}

const FILES: &[(&str, &str, &str)] = files! {
    "image/svg+xml" in "console/": "icon.svg";
    "text/css; charset=utf-8" in "console/": "console.css" "theme.css";
    "text/javascript; charset=utf-8" in "console/":
        "api.js" "app.js" "chart.js" "collections.js" "dom.js" "findings.js" "format.js"
        "history.js" "key_bytes.js" "key_tally.js" "order_dialog.js" "orders.js" "poll.js" "ring.js"
        "shell.js" "store.js" "widgets.js";
    "text/javascript; charset=utf-8" in "console/pages/":
        "alarms.js" "events.js" "hot_keys.js" "key_browser.js" "keys.js" "locks.js" "metrics.js"
        "moves.js" "nodes.js" "overview.js" "shards.js" "sign_in.js" "slow_log.js" "top.js";
};

/// `/` and `/console/`. Like all addresses of the console, the target is relative, so a proxy may add a prefix.
pub(super) async fn redirect(uri: Uri) -> Redirect {
    Redirect::temporary(if uri.path() == "/" { "console" } else { "../console" })
}

pub(super) async fn page() -> Response {
    serve("text/html; charset=utf-8", include_str!("console/index.html"))
}

pub(super) async fn file(name: Result<Path<String>, PathRejection>, uri: Uri) -> Response {
    match name.ok().and_then(|Path(name)| FILES.iter().find(|(known, ..)| *known == name)) {
        Some((_, media_type, text)) => serve(media_type, text),
        None => super::no_such_path(uri).await.into_response(),
    }
}

fn serve(media_type: &'static str, text: &'static str) -> Response {
    let headers: [(HeaderName, &str); 4] = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        // With `no-referrer`, a browser may send `Origin: null`, which the node refuses.
        (header::REFERRER_POLICY, "same-origin"),
        // An upgrade changes the files and keeps their names.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}
