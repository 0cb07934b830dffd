//! Distributes the receiver's frames to the parts of the sender, and to its owner.

use std::sync::Arc;

use rackferry_migrator_protocol::frame::FromTarget;
use tokio::sync::mpsc;

use super::Heard;
use super::ask::Questions;
use super::emit::Order;
use super::flow::Flow;
use crate::conn::{ConnError, FrameReader, PageRead};

/// Reads frames until the connection ends.
pub async fn run<T: From<Heard>>(
    mut reader: FrameReader<PageRead>,
    flow: Arc<Flow>,
    questions: Arc<Questions>,
    orders: mpsc::Sender<Order>,
    heard: mpsc::Sender<T>,
) {
    let why = loop {
        match next(&mut reader, &flow, &questions, &orders).await {
            Ok(None) => {}
            Ok(Some(frame)) => {
                if heard.send(Heard::Frame(frame).into()).await.is_err() {
                    return;
                }
            }
            Err(error) => break error.to_string(),
        }
    };
    questions.close();
    flow.break_off();
    let _ = heard.send(Heard::Lost(why).into()).await;
}

async fn next(
    reader: &mut FrameReader<PageRead>,
    flow: &Flow,
    questions: &Questions,
    orders: &mpsc::Sender<Order>,
) -> Result<Option<FromTarget>, ConnError> {
    let mut payload = Vec::new();
    let kind = reader.next(&mut payload).await?;
    Ok(match FromTarget::decode(kind, &payload)? {
        FromTarget::Ack(ack) => {
            flow.acked(&ack);
            let due = flow.take_due();
            if !due.is_empty() {
                let _ = orders.send(Order::SupplyUnasked(due)).await;
            }
            None
        }
        FromTarget::Missing(lost) => {
            questions.missed(lost.len());
            flow.missed(&lost);
            let _ = orders.send(Order::Supply(lost)).await;
            None
        }
        FromTarget::Present(present) => {
            questions.answered(present);
            None
        }
        other => Some(other),
    })
}
