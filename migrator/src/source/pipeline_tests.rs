//! When the end of memory may leave. The test plays QEMU, and one pipeline's emitter and target.

use std::sync::Arc;
use std::time::Duration;

use rackferry_migrator_protocol::frame::Ack;
use rackferry_migrator_protocol::stream::Item;
use rackferry_model::Compress;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{pipelines::Pumps, stream::carry};
use crate::channel::Channel;
use crate::sender::pump::{Parsed, Pump};
use crate::sender::stop_tests::{connection, rack, stream};
use crate::sender::{Heard, Route, Sender};

const MOMENT: Duration = Duration::from_millis(100);

/// A packet that ends an interval; with `zeros` = 1 it makes page 0 zero.
fn barrier(zeros: u32) -> Vec<u8> {
    let mut packet = [0x1122_3344, 1, 1, 128, 0, 0, 0, 0, zeros].map(u32::to_be_bytes).concat();
    packet.resize(64, 0);
    packet.extend_from_slice(b"pc.ram");
    packet.resize(1344, 0);
    packet
}

async fn ends_within(limit: Duration, main: &mut mpsc::Receiver<Parsed>) -> bool {
    let end = async { while !main.recv().await.unwrap().items.contains(&Item::RamEnd) {} };
    timeout(limit, end).await.is_ok()
}

#[tokio::test]
async fn memory_ends_only_when_the_last_page_of_a_pipeline_is_placed() {
    for breaks in [false, true] {
        let (near, _far) = connection().await;
        let (heard, _heard) = mpsc::channel::<Heard>(8);
        let route = Route {
            rack: rack(11),
            pace: Arc::default(),
            claiming: None,
            compress: Compress::Off,
            asks: false,
            similar: None,
            lane: None,
        };
        let (sender, _queue) = Sender::start(near, route, heard);
        let (mut qemu, agent) = UnixStream::pair().unwrap();
        let mut pumps = Pumps::default();
        let (out, mut pieces) = mpsc::channel(8);
        pumps.add(Channel::keep(agent).unwrap(), &sender, out, None);
        // Two sections, so two barriers.
        let bytes = std::io::Cursor::new(stream(0));
        let pump = Pump::new(bytes, Arc::default(), None, Arc::default(), Arc::default());
        let (out, mut main) = mpsc::channel(8);
        tokio::spawn(
            async move { carry(pump.with_channels(), out, &mut pumps, |_| false, None).await },
        );

        qemu.write_all(&[vec![0; 64], barrier(0)].concat()).await.unwrap();
        assert!(!ends_within(MOMENT, &mut main).await, "a barrier is missing");
        qemu.write_all(&barrier(1)).await.unwrap();
        pieces.recv().await.unwrap();
        assert!(!ends_within(MOMENT, &mut main).await, "the page is not sent");
        sender.flow.sent(0, 30, (0, 1), None);
        sender.flow.acked(&Ack { received: 1, resolved: Vec::new(), waited: None });
        assert!(!ends_within(MOMENT, &mut main).await, "the page is not placed");
        if breaks {
            sender.flow.break_off();
            assert!(!ends_within(MOMENT, &mut main).await, "the page is lost");
        } else {
            sender.flow.acked(&Ack { received: 1, resolved: vec![0], waited: None });
            assert!(ends_within(100 * MOMENT, &mut main).await);
        }
    }
}
