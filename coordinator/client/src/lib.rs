//! A client of a site's coordinators. It finds the leader, follows it through failovers, and
//! returns the [views](view) that the command line and the dashboard show.
//! `docs/api/rust.md` says how to write a program that keeps compiling with later releases.
//!
//! A load balancer that moves one VM off a full host:
//!
//! ```no_run
//! use rackferry_client::{Client, Coordinators, Role, Tls, ending, v1, watch};
//!
//! # async fn balance() -> Result<(), Box<dyn std::error::Error>> {
//! let tls = Some(Tls::open("/etc/balancer/tls".as_ref(), &[Role::Operator])?);
//! let client = Client::connect(Coordinators { addresses: vec!["10.0.0.5:7400".into()], tls }).await?;
//! let mut sites = client.watch(watch::WholeSite);
//! let vm = loop {
//!     let site = sites.next().await?;
//!     let is_full = |host| site.hosts.get(host).is_some_and(|it| it.memory_free_bytes < 1 << 30);
//!     if let Some(vm) = site.vms.values().find(|vm| is_full(&vm.host)) {
//!         break vm.name.clone();
//!     }
//! };
//! let moves = vec![v1::MoveWish { vm, targets: vec!["r13".into()], ..Default::default() }];
//! let (origin, request_id) = ("balancer".into(), "round-1".into());
//! let request = v1::SubmitMovesRequest { origin, request_id, moves, ..Default::default() };
//! if let Some(id) = client.submit_moves(request).await?.id {
//!     let mut batches = client.watch(watch::Batch(id));
//!     while !ending::is_over_batch(batches.next().await?) {}
//! }
//! # Ok(()) }
//! ```

mod calls;
mod client;
mod connection;
pub mod ending;
mod error;
mod events;
mod plan;
mod preparation;
mod protection;
mod site;
pub mod watch;

pub use calls::StartedMigration;
pub use client::Client;
pub use connection::{Connection, Coordinators};
pub use error::Error;
pub use events::{EventFilter, EventQuery};
pub use plan::Plan;
pub use protection::ProtectOptions;
pub use rackferry_model::{self as model, view};
pub use rackferry_proto::v1;
pub use rackferry_tls::{Role, Tls};
pub use site::Site;
