//! A VM stays unless its target has said that it has the same disks.

use rackferry_agent::spec::VmSpec;
use rackferry_agent::vm::VmState;
use rackferry_proto::v1;
use rackferry_proto::v1::connect_response::Message as Down;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::{begin, complete, ended, hosts, listed, start};
use crate::qemus::qemus;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_comparison_that_breaks_or_is_refused_is_no_pass() {
    let Some((_, qemu)) = qemus().into_iter().find(|(version, _)| *version == "10.0") else {
        return;
    };
    let (source, target, mut from, mut to) = hosts(&qemu).await;
    let disk = tempfile::NamedTempFile::new().unwrap();
    disk.as_file().set_len(1 << 20).unwrap();
    let spec = format!("name = 'mover'\nmemory = '64MiB'\n[[disk]]\npath = {:?}\n", disk.path());
    let vm = source.agent.vms().start(VmSpec::parse(&spec).unwrap(), 1).await.unwrap();

    let broken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let Down::StartSource(order) = start(&target) else { unreachable!() };
    let attempt = |session: u64, target_page_addr| {
        let migration_id = format!("mig-{session}");
        Down::StartSource(v1::StartSource {
            migration_id,
            session,
            target_page_addr,
            ..order.clone()
        })
    };
    from.order(attempt(5, broken.local_addr().unwrap().to_string())).await;
    // Closed with bytes unread, it is reset.
    broken.accept().await.unwrap().0.read_u8().await.unwrap();
    let end = ended(&mut from).await;
    assert!(end.reason.contains("its disks were not compared"), "{end:?}");

    from.order(attempt(6, target.page_addr.clone())).await;
    let end = ended(&mut from).await;
    assert!(end.reason.contains("it does not expect the VM"), "{end:?}");
    assert_eq!(listed(&source).await[0].0, VmState::Running);

    let (path, aside) = (disk.path(), disk.path().with_extension("old"));
    std::fs::rename(path, &aside).unwrap();
    std::fs::copy(&aside, path).unwrap();
    from.order(attempt(4, target.page_addr.clone())).await;
    let end = ended(&mut from).await;
    std::fs::rename(&aside, path).unwrap();
    assert!(end.reason.contains("is not the file that its QEMU has open"), "{end:?}");
    assert!(end.reason.contains(&format!("QEMU uses {}", aside.display())), "{end:?}");

    begin(&target, vm.spec(), &from, &mut to).await;
    drop(vm);
    let end = complete(&mut from, &mut to).await;
    assert_eq!(end.outcome(), v1::Outcome::Moved, "{end:?}");
}
