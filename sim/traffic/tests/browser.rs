//! The report in a real browser.

use std::{path::PathBuf, process::Command};

/// Debian's, which the set-up installs.
const BROWSER: &str = "/usr/bin/chromium";

#[test]
fn the_report_works_in_a_browser() {
    if !PathBuf::from(BROWSER).exists() {
        return rackferry_test_support::skip(&format!(
            "{BROWSER} is not installed (cargo xtask setup)"
        ));
    }
    let (output, folder) = crate::command::sim("10m", &["report", "s.toml"]);
    assert!(output.status.success(), "{output:?}");
    let page = folder.path().join("report.html");
    let shown = Command::new("timeout")
        .args([
            "60",
            BROWSER,
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--enable-logging=stderr",
        ])
        .arg(format!("--user-data-dir={}", folder.path().join("profile").display()))
        .args(["--virtual-time-budget=3000", "--dump-dom"])
        .arg(format!("file://{}", page.display()))
        .output()
        .unwrap();
    let (dom, log) =
        (String::from_utf8_lossy(&shown.stdout), String::from_utf8_lossy(&shown.stderr));
    assert!(shown.status.success(), "{log}");
    // The script has set the slider's time, and scripts say of themselves if they fail.
    assert!(dom.contains("id=\"moment-shown\">0:"), "{log}");
    assert!(!log.contains("CONSOLE"), "{log}");
}
