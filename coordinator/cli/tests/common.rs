//! Played coordinators on loopback, and the command line that calls them.

use std::process::{Output, Stdio};

use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::server::Router;
use tonic::{Response, Status};

pub type Reply<T> = Result<Response<T>, Status>;

/// Serves without TLS, and returns the address.
pub async fn listen(server: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

pub async fn rackferry(coordinators: &str, args: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_rackferry"));
    command.env("RACKFERRY_TLS", "off");
    command.arg("--coordinator").arg(coordinators).args(args).stdin(Stdio::null());
    command.output().await.unwrap()
}
