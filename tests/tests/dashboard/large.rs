//! The page at 1,000 hosts and 50,000 VMs. Coordinator, dashboard and browser are real; the agents
//! are scripted, and their migrations copy for ever.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rackferry_proto::v1::{
    self, agent_service_client::AgentServiceClient, connect_request::Message as Up,
    connect_response::Message as Down,
};
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::{runs_here, trials::dashboard};
use serde_json::json;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::browser::Browser;

const UPDATES: usize = 11;
const OBSERVER: &str = "window.updates = []; new PerformanceObserver((all) => updates.push(...all.getEntries())).observe({type: 'measure'})";

async fn agent(channel: Channel, rack: u32, number: u32) {
    let host = format!("r{rack}-h{number:02}");
    let vm = |n| v1::VmState {
        name: format!("vm-{rack}-{number}-{n}"),
        memory_bytes: 4 << 30,
        run_state: v1::RunState::Running.into(),
        spec_toml: "memory = '4G'".into(),
        ..Default::default()
    };
    let hello = v1::Hello {
        rack: format!("r{rack}"),
        page_addr: format!("{host}:7401"),
        memory_bytes: 512 << 30,
        agent_version: env!("CARGO_PKG_VERSION").into(),
        boot_id: host.clone(),
        vms: (0..50).map(vm).collect(),
        host,
        ..Default::default()
    };
    let (out, messages) = tokio::sync::mpsc::channel(16);
    let send = async |message| drop(out.send(v1::ConnectRequest { message: Some(message) }).await);
    send(Up::Hello(hello)).await;
    let mut orders = AgentServiceClient::new(channel)
        .connect(ReceiverStream::new(messages))
        .await
        .unwrap()
        .into_inner();
    while let Ok(Some(order)) = orders.message().await {
        match order.message.unwrap() {
            Down::CheckSource(v1::CheckSource { check, .. })
            | Down::CheckTarget(v1::CheckTarget { check, .. }) => {
                let clock_unix_ms =
                    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
                send(Up::CheckReport(v1::CheckReport {
                    check,
                    clock_unix_ms,
                    ..Default::default()
                }))
                .await;
            }
            Down::PrepareTarget(it) => {
                send(Up::TargetReady(v1::TargetReady { migration_id: it.migration_id })).await
            }
            _ => {}
        }
    }
}

#[test]
#[ignore = "a benchmark"]
fn fifty_thousand_vms() {
    if !runs_here("fifty_thousand_vms") {
        return;
    }
    let lab = super::lab(1);
    let site = Site::up(&lab, Settings { tls: false, ..Settings::default() }).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let endpoint =
        Channel::from_shared(format!("http://{}", site.coordinators().addresses())).unwrap();
    let channel = runtime.block_on(endpoint.connect()).unwrap();
    for n in 0..1000 {
        runtime.spawn(agent(channel.clone(), n / 40 + 1, n % 40 + 1));
    }
    site.wait_connected(1002).unwrap();
    site.cli_json(&["evacuate", "r1", "r2", "--to", "r[3-25]", "--detach"]).unwrap();
    let began = Instant::now();
    let (_process, address) = dashboard::start(&site, "admin").unwrap();
    println!("the dashboard serves after {} ms", began.elapsed().as_millis());
    let page = Browser::open(&lab, &address.url);
    page.sees("50,000");
    page.look("large");
    page.devtools("Page.addScriptToEvaluateOnNewDocument", json!({"source": OBSERVER}));
    for (screen, text) in [
        ("", "50,000"),
        ("evacuations/evac-1", "of 4,000"),
        ("vms", "of 50,000"),
        ("vms?search=vm-7-", "of 2,000"),
    ] {
        page.visit("about:blank");
        page.visit(&address.api.replace("api/v1", &format!("#/{screen}")));
        std::thread::sleep(Duration::from_secs(UPDATES as u64));
        rackferry_test_support::wait_until("it updates", || {
            page.eval(&format!("updates.length > {UPDATES}")) == true
        });
        let first = page.eval("Math.round(updates[0].startTime + updates[0].duration)");
        let later = page.eval(&format!("updates.slice(1, {UPDATES} + 1).map((it) => Math.round(it.duration)).sort((a, b) => a - b)"));
        println!(
            "#/{screen}: first paint with data {first} ms; update median {} ms, longest {} ms",
            later[UPDATES / 2],
            later[UPDATES - 1]
        );
        page.sees(text);
    }
}
