//! Protected domains that libvirt has left paused.

use crate::common::{Desk, SECOND, domain};
use crate::protection::{join, say};
use rackferry_fleet::{ProtectRequest, RunState};
use rackferry_model::protection::{
    ProtectionMode,
    ReplicaState::{Failed, Ready},
};

#[test]
fn doctor_advises_to_resume_a_protected_domain_only_if_it_is_the_only_copy() {
    for (run_state, runs_elsewhere, is_advised) in [
        (RunState::Paused, false, true),
        (RunState::Paused, true, false),
        (RunState::Running, false, false),
    ] {
        let db = |run_state| vec![domain("db", "uuid-1", run_state)];
        let mut desk = Desk::new();
        let a1 = join(&mut desk, "a1", db(RunState::Running));
        let b1 = join(&mut desk, "b1", vec![]);
        let mode = Some(ProtectionMode::Full);
        let request =
            ProtectRequest { vm: "db".into(), places: vec![], mode, budget_percent: None };
        desk.ask(|fleet, now, out| fleet.protect(request, now, out)).unwrap();
        say(&mut desk, b1, Ready, 0);
        say(&mut desk, a1, Ready, 0);
        // virsh migrate takes it to c1.
        say(&mut desk, a1, Failed, 0);
        desk.report(a1, vec![]);
        join(&mut desk, "c1", db(run_state));
        if runs_elsewhere {
            join(&mut desk, "d1", db(RunState::Running));
        }
        desk.pass(SECOND);
        let problems = desk.fleet.problems("0.1.0");
        let advises = problems.iter().any(|it| it.fix.ends_with("on c1: virsh resume db"));
        assert_eq!(advises, is_advised, "{problems:?}");
    }
}
