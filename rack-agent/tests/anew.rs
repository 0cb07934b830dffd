//! Which cluster of coordinators an agent follows: a real process, and a coordinator played by the
//! test.

use rackferry_tls::authority::LIFE;

use crate::common::{Site, wait_for};

#[tokio::test]
async fn an_agent_refuses_the_cluster_that_was_replaced() {
    let site = Site::start(LIFE).await;
    let met = site.folder("state").join("cluster.json");
    site.incarnation.send_replace(7);
    wait_for(async || std::fs::read_to_string(&met).is_ok_and(|text| text.contains('7'))).await;
    site.incarnation.send_replace(3);
    wait_for(async || {
        site.log().contains("cluster that was replaced (incarnation 3, replaced by 7)")
    })
    .await;
    assert!(std::fs::read_to_string(&met).unwrap().contains('7'));
}
