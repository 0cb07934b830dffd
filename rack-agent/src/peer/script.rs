//! Plays the other agent of a dialogue in tests, frame by frame.

use std::time::Duration;

use rackferry_migrator::conn;
use rackferry_migrator_protocol::frame::{Kind, Role};
use rackferry_tls::Admission;
use tokio::net::TcpListener;

use super::{Address, Call, Dialer};

const LIMIT: Duration = Duration::from_secs(10);

/// The payload of one frame of [`Kind::Domain`], as the played agent sees it.
#[derive(Clone, Copy, Debug)]
pub enum Line {
    Says(&'static [u8]),
    Hears(&'static [u8]),
}

/// Gives `ours` a call to an agent that follows the script. Panics if that hears anything else.
pub async fn play(script: &[Line], ours: impl AsyncFnOnce(Call)) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = Address { host: "b1", page_addr: &listener.local_addr().unwrap().to_string() };
    let theirs = async {
        let (stream, _, ticket) = Admission::default().accept(&listener).await;
        let (_, _peer, framed) = conn::greeting(stream, None, ticket).await.unwrap();
        let mut call = Call::accept(framed, 2).await.unwrap();
        for line in script {
            match *line {
                Line::Says(payload) => call.send(Kind::Domain, payload).await.unwrap(),
                Line::Hears(payload) => {
                    assert_eq!(call.receive(Kind::Domain, LIMIT).await.unwrap(), payload);
                }
            }
        }
        assert!(call.next(LIMIT).await.is_err(), "a frame follows the script's last");
    };
    let role = Role::Domain { migration_id: "mig-1".to_owned() };
    let ours = async { ours(Dialer::default().call(to, role).await.unwrap()).await };
    tokio::join!(Box::pin(ours), Box::pin(theirs));
}
