//! Commands of the host's operator.

use rackferry_agent::daemon::local::{self, Answer, Order};
use rackferry_model::MigrationId;
use rackferry_model::control::Said;
use rackferry_proto::v1::RunState;
use rackferry_proto::v1::connect_request::Message as Up;

use super::played::{Host, Stream};
use crate::qemus::qemus;

/// Runs a command, and returns the states of the VMs in the last report that was sent before its
/// answer.
async fn reported_with(order: Order, host: &Host, stream: &mut Stream) -> Option<Vec<RunState>> {
    let answer = local::ask(&host.agent.config().state_dir, &order).await.unwrap();
    assert!(matches!(answer, Answer::Done), "{answer:?}");
    // Marks the moment of the answer in the stream.
    host.agent.inputs().say(Said::TargetReady(MigrationId(1))).await;
    let mut last = None;
    while let Up::HostReport(report) =
        stream.hears(|up| matches!(up, Up::HostReport(_) | Up::TargetReady(_))).await
    {
        last = Some(report.vms.iter().map(|vm| vm.run_state()).collect());
    }
    last
}

#[tokio::test]
async fn a_command_is_answered_after_its_change_is_reported() {
    let Some((_, qemu)) = qemus().into_iter().next() else { return };
    let mut host = Host::start("host", &qemu).await;
    let mut stream = host.stream(1).await;
    stream.hears(|up| matches!(up, Up::HostReport(_))).await;
    let listener = local::listen(&host.agent.config().state_dir).unwrap();
    tokio::spawn(local::run(host.agent.clone(), listener));

    let start = Order::Start { spec: "name = 'web'\nmemory = '64MiB'\n".to_owned(), force: true };
    let states = reported_with(start, &host, &mut stream).await;
    // A slow machine's QEMU may answer late.
    assert!(
        matches!(states.as_deref(), Some([RunState::Running | RunState::Unknown])),
        "{states:?}"
    );
    let destroy = Order::Destroy { name: "web".to_owned(), force: false };
    assert_eq!(reported_with(destroy, &host, &mut stream).await, Some(vec![]));
}
