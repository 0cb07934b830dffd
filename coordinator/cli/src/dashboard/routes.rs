//! The paths of the page and of its JSON.

use axum::{
    Router,
    extract::DefaultBodyLimit,
    http::header::CONTENT_TYPE,
    middleware::{from_fn, from_fn_with_state},
    routing::{get, post},
};

use super::{actions, guard, mirror::Mirror, reads};

pub const API: &str = "/api/v1";
/// As for a plan file.
const BODY_LIMIT: usize = 8 << 20;

macro_rules! script {
    ($name:literal) => {
        (concat!("/", $name), "text/javascript", include_str!(concat!("../../page/", $name)))
    };
}

/// They contain nothing of the site, and need no token.
const FILES: [(&str, &str, &str); 12] = [
    ("/", "text/html", include_str!("../../page/index.html")),
    ("/charts.css", "text/css", rackferry_charts::STYLE),
    ("/page.css", "text/css", include_str!("../../page/page.css")),
    ("/api/v1/openapi.json", "application/json", include_str!("../../../../docs/openapi.json")),
    script!("actions.js"),
    script!("api.js"),
    script!("dom.js"),
    script!("format.js"),
    script!("main.js"),
    script!("parts.js"),
    script!("screens.js"),
    script!("table.js"),
];

/// One table for the router and for its description, whose types are those of the handlers.
macro_rules! endpoints {
    ($($method:ident $path:literal $handler:path, $summary:literal;)*) => {
        fn api() -> Router<Mirror> {
            Router::new()$(.route($path, $method($handler)))*
        }

        #[cfg(test)]
        pub fn describe(api: &mut super::openapi::Description) {
            $(api.add(stringify!($method), $path, $summary, $handler);)*
        }
    };
}

endpoints! {
    get "/session" reads::session, "The certificate in use";
    get "/site" reads::site, "Hosts, and the first rows of everything else";
    get "/hosts/{name}" reads::host, "A host with its VMs and problems";
    get "/hosts/{name}/recovery" reads::recovery, "A host's last recovery, or null";
    get "/silent-hosts" reads::silent_hosts, "Hosts that own VMs, and whose agents do not answer";
    get "/vms" reads::vms, "VMs, by name";
    get "/vms/{vm}" reads::vm, "A VM with its protection, migrations and problems";
    get "/links" reads::links, "Links, the busiest first";
    get "/problems" reads::problems, "Problems, the most urgent first";
    get "/protections" reads::protections, "Protected VMs, those without a backup first";
    get "/preparations" reads::preparations, "Preparations, and how soon their sources can leave";
    get "/events" reads::events, "The latest 200 events that match, the latest first";
    get "/evacuations" reads::evacuations, "Evacuations, the latest first";
    get "/evacuations/{id}" reads::evacuation, "An evacuation beside its plan";
    get "/evacuations/{id}/report/{format}" reads::report, "Its report, as html or csv";
    post "/plans" actions::plan, "Plans an evacuation, and starts nothing";
    post "/evacuations" actions::evacuate, "Starts an evacuation";
    post "/evacuations/{id}/pause" actions::pause, "Lets running migrations finish, and starts none";
    post "/evacuations/{id}/resume" actions::resume, "Resumes an evacuation";
    post "/evacuations/{id}/cancel" actions::cancel, "Cancels an evacuation";
    post "/evacuations/{id}/restore" actions::restore, "Brings its VMs back";
    post "/migrations" actions::migrate, "Starts the migration of one VM";
    post "/migrations/{id}/cancel" actions::cancel_migration, "Cancels one migration";
    post "/migrations/{id}/force-switchover" actions::force_switchover, "Accepts any downtime for one migration";
    post "/hosts/{name}/recovery" actions::recover, "Restarts the VMs of a dead host elsewhere";
    post "/cordon" actions::cordon, "Cordons racks or hosts";
    post "/uncordon" actions::uncordon, "Uncordons racks or hosts";
    post "/limits" actions::limits, "Sets limits of links";
}

pub fn router(mirror: Mirror, token: &str) -> Router {
    let api = api().route_layer(from_fn_with_state(blake3::hash(token.as_bytes()), guard::token));
    let mut router = Router::new().nest(API, api.with_state(mirror));
    for (path, kind, text) in FILES {
        router =
            router.route(path, get(([(CONTENT_TYPE, format!("{kind}; charset=utf-8"))], text)));
    }
    router.layer(DefaultBodyLimit::max(BODY_LIMIT)).layer(from_fn(guard::origin))
}
