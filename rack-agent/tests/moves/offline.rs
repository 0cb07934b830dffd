//! `vm start` while no coordinator answers, as after a power failure.

use rackferry_agent::config::Config;
use rackferry_agent::daemon::Agent;
use rackferry_agent::daemon::local::{self, Answer, Order};
use rackferry_agent::spec::VmSpec;
use tokio::net::TcpListener;

use super::{complete, prepared};

#[tokio::test]
async fn without_a_coordinator_every_vm_starts_that_has_not_left() {
    let Some((source, _target, mut from, mut to)) = prepared().await else { return };
    complete(&mut from, &mut to).await;
    let vms = source.agent.vms();
    let spec = |name: &str| format!("name = '{name}'\nmemory = '16MiB'\n");
    let own = vms.start(VmSpec::parse(&spec("own")).unwrap(), 1).await.unwrap();
    own.process().unwrap().kill().await.unwrap();
    own.died().await;

    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let coordinator = vec![silent.local_addr().unwrap().to_string()];
    let config = Config { coordinator, ..source.agent.config().clone() };
    let (alone, _) = Agent::new(config.clone(), vms.clone(), None).unwrap();
    tokio::spawn(local::run(alone, local::listen(&config.state_dir).unwrap()));
    let start = async |name, force| {
        local::ask(&config.state_dir, &Order::Start { spec: spec(name), force }).await.unwrap()
    };
    let (own, new, left) =
        tokio::join!(start("own", false), start("new", false), start("mover", false));
    for answer in [own, new] {
        assert!(matches!(answer, Answer::Warning(_)), "{answer:?}");
    }
    assert!(matches!(&left, Answer::Error(why) if why.contains("has left this host")), "{left:?}");
    assert!(matches!(start("mover", true).await, Answer::Done));
    assert!(!vms.is_elsewhere("mover"), "it belongs here again");
    vms.note_refused(true).await;
    assert!(vms.is_elsewhere("own"), "a host that was declared dead owns nothing");
}
