//! The console's files, compiled into the binary.

macro_rules! assets {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("assets/", $name))),)*]
    };
}

static ASSETS: &[(&str, &str)] = assets![
    "access.js",
    "api.js",
    "bytes.js",
    "chart.js",
    "cluster.js",
    "dialog.js",
    "dom.js",
    "editor.js",
    "format.js",
    "history.js",
    "icon.svg",
    "index.html",
    "login.js",
    "main.js",
    "messaging.js",
    "pages/key.js",
    "pages/keys.js",
    "pages/leases.js",
    "pages/locks.js",
    "pages/overview.js",
    "pages/queue.js",
    "pages/queues.js",
    "pages/services.js",
    "pages/stream.js",
    "pages/streams.js",
    "spans.js",
    "store.js",
    "style.css",
    "theme.js",
    "timing.js",
    "traffic.js",
    "view.js",
    "watch.js",
    "widgets.js",
];

/// Returns the content type and content of the file at a request path.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    let wanted = match path {
        "/ui" | "/ui/" => "index.html",
        path => path.strip_prefix("/ui/")?,
    };
    let (name, content) = ASSETS.iter().find(|(name, _)| *name == wanted)?;
    let content_type = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => return None,
    };
    Some((content_type, content))
}
