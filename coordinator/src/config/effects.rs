//! Settings that are valid and have no effect. The coordinator starts with them, because earlier
//! versions did, and tells its log and `doctor`.

use rackferry_fleet::BalanceLimits;
use rackferry_proto::v1::{Problem, ProblemCode};

use super::Config;

impl Config {
    /// Looks at the program that fences, which may be installed or removed at any time.
    pub fn without_effect(&self) -> Vec<Problem> {
        let mut found = Vec::new();
        let mut add = |key: &str, why: &str, fix: &str| {
            found.push(Problem {
                code: ProblemCode::NoEffect.into(),
                cause: format!("{key} in coordinator.toml {why}"),
                fix: fix.to_owned(),
                ..Problem::default()
            });
        };
        if let Some(recovery) = &self.recovery {
            if let Some(Err(why)) = recovery.fence.as_deref().map(rackferry_hook::check) {
                let fix = "install that program on every coordinator, and let their user run it";
                add("recovery.fence", &format!("can fence no host: {why}"), fix);
            }
            if recovery.max_hosts.is_some() && recovery.after_ns == 0 {
                let why = "has no effect, because no host is recovered without an operator";
                add("recovery.max_hosts", why, "set recovery.after_seconds, or remove it");
            }
        }
        let BalanceLimits { cool_down_ns, cool_down_max_ns, .. } = self.balance;
        if cool_down_ns > cool_down_max_ns {
            let why = "has no effect beyond balance.cool_down_max_minutes";
            add("balance.cool_down_minutes", why, "raise that limit, too");
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use figment::Figment;
    use figment::providers::{Format, Toml};

    use super::*;

    #[test]
    fn each_setting_without_effect_is_named() {
        for (lines, keys) in [
            ("", &[][..]),
            ("[recovery]\nfence = '/bin/sh'\nafter_seconds = 60\nmax_hosts = 2", &[]),
            ("[recovery]\nfence = '/no/such/program'", &["recovery.fence"]),
            ("[recovery]\nfence = '/bin/sh'\nmax_hosts = 2", &["recovery.max_hosts"]),
            ("[balance]\ncool_down_minutes = 600", &["balance.cool_down_minutes"]),
        ] {
            let config: Config = Figment::from(Toml::string(lines)).extract().unwrap();
            let found = config.without_effect();
            let named = found.iter().filter_map(|it| it.cause.split(' ').next());
            assert_eq!(named.collect::<Vec<_>>(), keys, "{lines}");
        }
    }
}
