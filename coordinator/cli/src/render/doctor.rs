//! Table of the site's problems.

use rackferry_model::{counted, view::Problem};

use crate::exit::{is_warning, needs_operator};

/// What was removed, then a paragraph for each problem, then how many there are.
pub fn problems(problems: &[Problem], repaired: &[Problem]) -> String {
    let mut text = String::new();
    for one in repaired {
        text += &format!("removed: {}\n", place(one));
    }
    if problems.is_empty() {
        return text + "No problems.";
    }
    text += &list(problems);
    let repairable = problems.iter().filter(|one| one.repairable).count();
    text += &format!("\n{}", counted(problems.len(), "problem"));
    if repairable > 0 {
        text += &format!("; rackferry doctor --repair removes {repairable} of them");
    }
    text
}

/// A paragraph for each problem.
pub fn list(problems: &[Problem]) -> String {
    let mut text = String::new();
    for one in problems {
        let urgent = if needs_operator(one) { "OPERATOR NEEDED: " } else { "" };
        let level = if is_warning(one) { "warning: " } else { urgent };
        let Problem { code, cause, fix, .. } = one;
        text += &format!("{level}{code}: {}: {cause}\n  fix: {fix}\n", place(one));
    }
    text
}

fn place(one: &Problem) -> String {
    match (one.vm.as_deref().unwrap_or_default(), one.host.as_deref().unwrap_or_default()) {
        ("", "") => "coordinator".to_owned(),
        ("", host) => host.to_owned(),
        (vm, host) => format!("{vm} on {host}"),
    }
}
