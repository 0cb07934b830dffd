//! `rackferry dashboard`: a page and its JSON on loopback, with the caller's own certificate.

mod actions;
mod columns;
mod guard;
mod loads;
mod mirror;
#[cfg(test)]
mod openapi;
mod reads;
mod refusal;
mod routes;
#[cfg(test)]
mod tests;
mod views;
mod window;

use std::{env, io::Write, net::Ipv4Addr, os::unix::fs::MetadataExt, process::Stdio};

use rackferry_client::Client;
use rackferry_text::print;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::{
    net::TcpListener,
    process::Command,
    signal::unix::{SignalKind, signal},
};

use crate::{
    args::{Dashboard, Output},
    exit::{Code, Failure},
};
use mirror::Mirror;

/// Serves until it is interrupted.
pub async fn run(client: &Client, args: Dashboard, output: Output) -> Result<Code, Failure> {
    client.require(1, "the dashboard")?;
    let port = args.port.unwrap_or_default();
    let taken = |why| {
        Failure::Usage(format!("cannot listen on port {port}: {why}; choose another with --port"))
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(taken)?;
    let mirror = Mirror::start(client.clone()).await?;
    let address = listener.local_addr()?;
    let token = uuid::Uuid::new_v4().simple().to_string();
    let url = format!("http://{address}/#token={token}");
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    print::line(match output {
        Output::Table => format!("The dashboard is at {url}\nWhoever has this address acts with your certificate. Ctrl-C ends it."),
        _ => json!({"result_code": Code::StillRunning, "url": url, "api": format!("http://{address}{}", routes::API), "token": token}).to_string(),
    });
    // Nobody would know the token.
    if print::check().is_err() {
        return Ok(Code::Unexpected);
    }
    if std::fs::metadata("/dev/stdout").is_ok_and(|it| it.is_file() && it.mode() & 0o044 != 0) {
        print::note("warning: other users may read the token in this output file; use umask 077");
    }
    let _redirect = (!args.no_open && output == Output::Table).then(|| {
        open(&url).map_err(|why| {
            let port = address.port();
            print::note(format_args!("No browser was opened ({why}). From another machine: ssh -L {port}:{address} THIS_HOST"));
        })
    });
    tokio::select! {
        served = axum::serve(listener, routes::router(mirror, &token)) => served?,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(Code::Done)
}

/// Other users can read a browser's arguments, so the token is in a private file.
fn open(url: &str) -> std::io::Result<NamedTempFile> {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| env::var_os(name).is_some());
    let program = env::var_os("BROWSER").or(has_desktop.then(|| "xdg-open".into()));
    let program = program.ok_or_else(|| std::io::Error::other("there is no desktop"))?;
    // Browsers from Snap have a /tmp of their own, and cannot read hidden files.
    let folder = env::home_dir().unwrap_or_else(env::temp_dir);
    let mut file =
        tempfile::Builder::new().prefix("rackferry-").suffix(".html").tempfile_in(folder)?;
    write!(file, "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={url}\">")?;
    let mut browser = Command::new(program);
    // Ctrl-C must not end it.
    browser.arg(file.path()).process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    Ok(file)
}
