//! Coordinators of two releases in one cluster. `cargo xtask upgrade --log` names the earlier one;
//! without that, both are this build.

use std::{collections::BTreeSet, time::Instant};

use tokio::time::sleep;

use crate::common::{
    LIMIT, binary,
    coordinators::{PAUSE, Site, names},
};

fn earlier() -> String {
    std::env::var("EARLIER_COORDINATOR").unwrap_or_else(|_| binary())
}

/// Stops a coordinator, writes until the others have purged what it lacks, and starts a program on
/// its files, which then needs a snapshot.
async fn replace(site: &mut Site, n: usize, program: &str, hosts: &mut BTreeSet<String>) {
    let behind = site.status(n).await.last_log_index;
    site.kill(n);
    let begin = Instant::now();
    while site.status(site.leader().await).await.purged_index <= behind + 5 {
        assert!(begin.elapsed() < LIMIT, "the log is not purged");
        let host = format!("h{}", hosts.len());
        site.write(&host).await;
        hosts.insert(host);
        sleep(PAUSE / 10).await;
    }
    program.clone_into(&mut site.programs[n]);
    site.up(n).await;
    site.catches_up(n, site.leader().await).await;
    assert!(site.status(n).await.snapshot_index > behind);
}

/// Each release opens the other's files, and takes its entries and its snapshot.
async fn take_turns(first: &str, second: &str) {
    let mut site = Site::of(vec![first.to_owned(); 3], "snapshot_entries = 10").await;
    let mut hosts = BTreeSet::new();
    let leader = site.leader().await;
    for n in (0..3).filter(|&n| n != leader) {
        replace(&mut site, n, second, &mut hosts).await;
    }
    replace(&mut site, leader, first, &mut hosts).await;
    // The next leader needs the vote of the other release, or gives it.
    site.kill((leader + 1) % 3);
    assert_eq!(site.hosts().await, hosts);
    site.write("last").await;
}

#[tokio::test]
async fn an_upgrade_keeps_the_log() {
    take_turns(&earlier(), &binary()).await;
}

#[tokio::test]
async fn a_downgrade_keeps_the_log() {
    take_turns(&binary(), &earlier()).await;
}

#[tokio::test]
async fn this_release_is_elected_by_an_earlier_one_that_is_behind() {
    let mut site = Site::of(vec![binary(), binary(), earlier()], "").await;
    site.kill(2);
    site.write("a").await;
    site.kill(site.leader().await);
    site.up(2).await;
    assert_eq!(site.hosts().await, names(&["a"]));
}

#[tokio::test]
async fn two_releases_form_a_cluster() {
    let site = Site::of(vec![earlier(), binary(), earlier()], "").await;
    site.write("a").await;
    for n in 0..3 {
        site.catches_up(n, site.leader().await).await;
    }
}
