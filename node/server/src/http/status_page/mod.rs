//! The status page: static files that poll `/_stats` in the browser. `main.js` is the place to start.
//!
//! `uplot-1.6.32/` has unmodified files of the npm package `uplot`. To update it, take the same files from
//! `npm pack uplot`, and change the folder's name here and in `index.html`.

use axum::{Router, http::header, routing::get};

/// The page may load only its own files, and can't turn text into markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

struct File {
    path: &'static str,
    content_type: &'static str,
    content: &'static str,
}

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        File { path: concat!("/_page/", $name), content_type: $content_type, content: include_str!($name) }
    };
}

const FILES: &[File] = &[
    File { path: "/", content_type: "text/html; charset=utf-8", content: include_str!("index.html") },
    asset!("charts.js", JAVASCRIPT),
    asset!("dom.js", JAVASCRIPT),
    asset!("format.js", JAVASCRIPT),
    asset!("health.js", JAVASCRIPT),
    asset!("icon.svg", "image/svg+xml"),
    asset!("main.js", JAVASCRIPT),
    asset!("rates.js", JAVASCRIPT),
    asset!("sizing.js", JAVASCRIPT),
    asset!("style.css", CSS),
    asset!("view.js", JAVASCRIPT),
    asset!("uplot-1.6.32/LICENSE", "text/plain; charset=utf-8"),
    asset!("uplot-1.6.32/uPlot.iife.min.js", JAVASCRIPT),
    asset!("uplot-1.6.32/uPlot.min.css", CSS),
];

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, file| {
        let headers = [
            (header::CONTENT_TYPE, file.content_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // The same local port may be forwarded to another version next time.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(file.path, get((headers, file.content)))
    })
}
