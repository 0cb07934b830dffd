//! The call to a target, whose agent may be of an earlier version.

use rackferry_migrator_protocol::frame::{Hello, Role};
use rackferry_model::{Compress, Dedup};

use super::SourceSpec;
use crate::conn;
use crate::dscp::Marks;
use crate::rack::Rack;

/// What a target knows that older agents do not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Greeting {
    /// The target can be asked which contents its rack has.
    pub asks: bool,
    /// The target takes what differs from contents of other VMs.
    pub similar: bool,
}

/// Calls the target; also says what it knows. `has_memory`: the agent can reach the guest's memory,
/// so the target's probably can, too.
pub(super) async fn dial(
    spec: &SourceSpec,
    rack: &Rack,
    has_memory: bool,
) -> Result<((conn::Framed, Marks), Greeting), conn::ConnError> {
    let options = &spec.options;
    let tls = rack.tls.as_ref();
    let dedup = spec.domain.map_or(Dedup::Off, |_| options.dedup);
    let similar = dedup != Dedup::Off && options.compress != Compress::Off && has_memory;
    let asks = dedup == Dedup::Rack && rack.present.ceiling() > 0;
    let mut greeting = Greeting { asks, similar };
    loop {
        let Greeting { asks, similar } = greeting;
        let role = Role::Session {
            session: spec.session,
            generation: spec.generation,
            migration_id: spec.migration_id.clone(),
            asks,
            deltas: similar,
            similar,
        };
        let hello = Hello { host_id: rack.own_host, role };
        let addr = &spec.target_addr;
        let name = &spec.target_name;
        match conn::dial_marked(addr, name, &hello, tls, spec.dscp).await {
            // Similar pages are the newest.
            Err(error) if error.shows_older_agent(tls) && greeting != Greeting::default() => {
                greeting = Greeting { asks: asks && similar, similar: false };
            }
            called => return Ok((called?, greeting)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rackferry_model::MoveOptions;
    use rackferry_tls::Admission;
    use tokio::net::TcpListener;

    use super::*;
    use crate::dscp::Dscp;
    use crate::sender::stop_tests::{CROSSING, rack};

    #[tokio::test]
    async fn an_agent_of_before_is_called_again_without_what_it_does_not_know() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let far = tokio::spawn(async move {
            let mut greetings = Vec::new();
            for _ in 0..3 {
                let (stream, _, ticket) = Admission::default().accept(&listener).await;
                let (hello, _peer, (_reader, mut writer)) =
                    conn::greeting(stream, None, ticket).await.unwrap();
                let Role::Session { asks, similar, .. } = hello.role else { panic!("{hello:?}") };
                greetings.push([asks, similar]);
                // An earlier version does not get as far as this with a role that it does not know.
                if !asks && !similar {
                    conn::accept(&mut writer, 1).await.unwrap();
                }
            }
            greetings
        });
        let spec = SourceSpec {
            domain: Some(rackferry_dedup_index::DomainId::SITE),
            has_devices: false,
            written_disks: Vec::new(),
            free_pages: Default::default(),
            session: 1,
            migration_id: "mig-1".into(),
            generation: 1,
            crossing: CROSSING,
            target_host: 1,
            target_name: "target".into(),
            target_addr: addr,
            options: MoveOptions::default(),
            dscp: Dscp::default(),
        };
        let (_framed, greeting) = dial(&spec, &rack(11), true).await.unwrap();
        assert_eq!(greeting, Greeting::default());
        assert_eq!(far.await.unwrap(), [[true; 2], [true, false], [false; 2]]);
    }
}
