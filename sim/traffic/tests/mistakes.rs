//! Errors in scenario files: position and remedy.

use rackferry_traffic::scenario::Scenario;

fn refused(text: &str) -> String {
    let open = |name: &str| match name {
        "bare.yaml" => Ok("version: 1\nracks: [{name: a, hosts: [{name: h}]}]\n".to_owned()),
        _ => Err("there is no such file".to_owned()),
    };
    Scenario::read("s.toml", text, &open).expect_err("it has a mistake").to_string()
}

const SITE: &str = "[site]\nracks = 2\nhosts = 2\nnic = '10Gbit'\nmemory = '1GiB'\noversubscription = 2\n\
                    [[vms]]\nname = 'vm'\nper_host = 1\nmemory = '512MiB'\n";

#[test]
fn each_mistake_has_its_place_and_its_remedy() {
    for (head, expected) in [
        (
            "version = 2\nempty = ['r01']\n",
            "s.toml:1:11: this version is not supported; write version = 1",
        ),
        (
            "version = 1\nempty = ['r09']\n",
            "s.toml:2:10: the site has no rack or host \"r09\"; its racks have names like r01",
        ),
        (
            "version = 1\nempty = ['r01']\ndeadline = 'soon'\n",
            "s.toml:3:12: \"soon\" is not a duration such as 300ms, 2s, 30min or 1h30m; write it like that",
        ),
        (
            "version = 1\nempty = ['r01']\nstrategies = ['rackfery']\n",
            "s.toml:3:15: there is no strategy \"rackfery\"; write one of rackferry, host-dedup, multifd-zstd, precopy, \
             kubevirt, nova, vmware",
        ),
        (
            "version = 1\nempty = ['r01']\nseeds = 0\n",
            "s.toml:3:9: 0 is out of range; write a number from 1 to 1000",
        ),
        (
            "version = 1\nempty = ['r01']\ndeadline = 30\n",
            "s.toml:3:12: invalid type: integer `30`, expected text in quotes; write deadline = \"30\", with its unit if it has one",
        ),
        (
            "version = 1\nempty = []\n",
            "s.toml:2:9: no rack or host is to be emptied; name racks or hosts",
        ),
    ] {
        assert_eq!(refused(&format!("{head}{SITE}")), expected);
    }
}

#[test]
fn keys_that_are_not_known_and_broken_files_are_told_by_their_line() {
    let unknown = refused(&format!("version = 1\nempty = ['r01']\ndeadlin = '1m'\n{SITE}"));
    assert!(unknown.starts_with("s.toml:3:1: unknown key `deadlin`"), "{unknown}");
    let broken = refused("version = 1\nempty = ['r01'\n");
    assert!(broken.starts_with("s.toml:") && broken.contains("docs/simulator.md"), "{broken}");
}

#[test]
fn an_inventory_must_say_what_hosts_have() {
    let head = "version = 1\nempty = ['a']\ninventory = 'bare.yaml'\n[[vms]]\nname = 'vm'\nper_host = 1\nmemory = '1GiB'\n";
    let bare = refused(head);
    assert!(bare.contains("s.toml:3:13: host h has no mem or no nic"), "{bare}");
    let gone = refused(&head.replace("bare", "gone"));
    assert!(gone.contains("the inventory cannot be read: there is no such file"), "{gone}");
}

#[test]
fn mistakes_are_told_together() {
    let text = format!("version = 3\nempty = ['r01']\nseeds = 5000\necmp = 'odd'\n{SITE}");
    assert_eq!(refused(&text).lines().count(), 3);
}
