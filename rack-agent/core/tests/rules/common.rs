//! Test harness: an agent's rules with events in, effects and messages out.

use rackferry_agent_core::{Core, Effect, Event, MigrationId, Moment};
use rackferry_model::control::{Member, Order, PrepareTarget, Said, StartSource};
use rackferry_model::{Crossing, Generation, HostId, MoveOptions};

/// The migration of the tests.
pub const ID: MigrationId = MigrationId(7);
/// The generation its target will own with.
pub const GENERATION: u64 = 3;

/// VM `a` comes from host `a`.
pub fn arrives() -> PrepareTarget {
    PrepareTarget {
        migration: ID,
        vm: "a".into(),
        generation: Generation(GENERATION),
        source: Some("a".into()),
        spec_toml: "spec".to_owned(),
        cpu_properties: Vec::new(),
        memory_bytes: 1 << 30,
        options: MoveOptions::default(),
    }
}

/// VM `a` leaves for host `b`.
pub fn leaves() -> StartSource {
    StartSource {
        hold: None,
        migration: ID,
        vm: "a".into(),
        generation: Generation(GENERATION),
        crossing: Crossing(1),
        target: Member {
            id: HostId(2),
            host: "b".into(),
            page_addr: String::new(),
            receives: true,
        },
        options: MoveOptions::default(),
        rate: Some(9),
    }
}

pub struct Agent {
    pub core: Core,
    pub now: Moment,
}

impl Agent {
    /// One that the coordinator has welcomed, and whose stream is up.
    pub fn connected() -> Self {
        let mut agent = Self { core: Core::new(2), now: Moment(0) };
        let welcomed = Event::Ordered(Order::Welcome(HostId(1)));
        for event in [Event::Dialling, Event::Connected, welcomed] {
            assert_eq!(agent.takes(event), []);
        }
        assert_eq!(agent.takes(Event::Tick), [Effect::Report], "the first of a stream");
        assert_eq!(agent.takes(Event::Reported), []);
        agent
    }

    /// What is to be done about an event.
    pub fn takes(&mut self, event: Event) -> Vec<Effect> {
        let mut out = Vec::new();
        self.core.handle(event, self.now, &mut out);
        out
    }

    pub fn obeys(&mut self, order: Order) -> Vec<Effect> {
        self.takes(Event::Ordered(order))
    }

    /// All words; reports that they wait for are made meanwhile.
    pub fn says(&mut self) -> Vec<Said> {
        let mut words = Vec::new();
        loop {
            words.extend(std::iter::from_fn(|| self.core.next_word()));
            if self.takes(Event::Tick) != [Effect::Report] {
                return words;
            }
            self.takes(Event::Reported);
        }
    }
}
