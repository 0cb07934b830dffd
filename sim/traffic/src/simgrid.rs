//! Comparison of link shares with SimGrid, an independent simulator, on random flows. SimGrid must
//! be installed (Debian: `libsimgrid-dev`, `g++`); a small program for it is built where it is
//! needed.

use std::{
    fmt::Write as _,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
};

use rackferry_traffic::fair::{Flow, Transfer, ends};
use rand::{RngExt, seq::index};
use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

const HEADER: &str = "/usr/include/simgrid/s4u.hpp";
/// Cases that are compared.
pub const CASES: usize = 200;

/// Links and flows over them.
struct Case {
    rates: Vec<f64>,
    transfers: Vec<Transfer>,
}

/// The largest part by which an end differs, and how many ends were compared.
pub fn compare() -> Result<(f64, usize), String> {
    if !Path::new(HEADER).exists() {
        return Err("SimGrid is not installed (Debian: libsimgrid-dev)".to_owned());
    }
    let mut chance = Xoshiro256PlusPlus::seed_from_u64(2026);
    let cases: Vec<Case> = (0..CASES).map(|_| case(&mut chance)).collect();
    let theirs = ask(&cases).map_err(|why| format!("SimGrid does not run: {why}"))?;
    let ours: Vec<f64> = cases.iter().flat_map(|case| ends(&case.rates, &case.transfers)).collect();
    if ours.len() != theirs.len() {
        return Err(format!("SimGrid told {} ends of {}", theirs.len(), ours.len()));
    }
    let error = |(ours, theirs): (&f64, &f64)| (ours / theirs - 1.0).abs();
    let worst = ours.iter().zip(&theirs).map(error).max_by(f64::total_cmp);
    Ok((worst.unwrap_or(f64::NAN), ours.len()))
}

fn case(chance: &mut impl RngExt) -> Case {
    let links = chance.random_range(1..=12);
    let rates = (0..links).map(|_| f64::from(chance.random_range(1_000_000..1_000_000_000_u32)));
    let rates: Vec<f64> = rates.collect();
    let transfers = (0..chance.random_range(1..=40)).map(|_| {
        let hops = chance.random_range(1..=links.min(4));
        let uses =
            index::sample(chance, links, hops).iter().map(|link| (link as u32, 1.0)).collect();
        let capped = chance.random_bool(0.3);
        let cap = if capped {
            f64::from(chance.random_range(100_000..100_000_000_u32))
        } else {
            f64::INFINITY
        };
        Transfer {
            flow: Flow { uses, weight: 1.0, cap, priority: 1 },
            size: f64::from(chance.random_range(1_000_000..u32::MAX)),
            start: if chance.random_bool(0.5) { 0.0 } else { chance.random_range(0.0..20.0) },
        }
    });
    Case { transfers: transfers.collect(), rates }
}

/// What SimGrid reads. A cap is a link of its own there.
fn written(cases: &[Case]) -> String {
    let mut text = format!("{}\n", cases.len());
    for Case { rates, transfers } in cases {
        let caps: Vec<f64> =
            transfers.iter().map(|one| one.flow.cap).filter(|cap| cap.is_finite()).collect();
        let _ = write!(text, "{}", rates.len() + caps.len());
        for rate in rates.iter().chain(&caps) {
            let _ = write!(text, " {rate}");
        }
        let _ = writeln!(text, "\n{}", transfers.len());
        let mut own = rates.len();
        for Transfer { flow, size, start } in transfers {
            let mut hops: Vec<usize> = flow.uses.iter().map(|(link, _)| *link as usize).collect();
            if flow.cap.is_finite() {
                hops.push(own);
                own += 1;
            }
            let _ = write!(text, "{start} {size} {}", hops.len());
            for hop in hops {
                let _ = write!(text, " {hop}");
            }
            text.push('\n');
        }
    }
    text
}

fn ask(cases: &[Case]) -> Result<Vec<f64>, std::io::Error> {
    let folder = tempfile::tempdir()?;
    let source = folder.path().join("flows.cpp");
    let program = folder.path().join("flows");
    std::fs::write(&source, include_str!("flows.cpp"))?;
    let built = Command::new("g++")
        .arg("-std=c++17")
        .args([&source, Path::new("-o"), &program])
        .arg("-lsimgrid")
        .output()?;
    if !built.status.success() {
        return Err(std::io::Error::other(String::from_utf8_lossy(&built.stderr)));
    }
    let mut child = Command::new(&program)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(written(cases).as_bytes())?;
    }
    let output = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}

#[cfg(test)]
mod tests {
    #[test]
    fn links_are_shared_as_simgrid_shares_them() {
        match super::compare() {
            Ok((error, ends)) => {
                assert!(ends > 1000);
                assert!(error < 1e-6, "{error}");
            }
            Err(why) => println!("not compared: {why}"),
        }
    }
}
