//! One call, from its greeting until it ends or begins to carry pages.

use std::fmt::Debug;
use std::time::Duration;

use rackferry_migrator::conn::{self, ConnError, Framed};
use rackferry_migrator::dscp::{Dscp, Marks};
use rackferry_migrator_protocol::frame::{FrameError, Hello, Kind, Role};
use rackferry_model::control::Member;
use rackferry_tls::Tls;
use tokio::time::timeout;

/// The page server of another agent.
#[derive(Clone, Copy, Debug)]
pub struct Address<'a> {
    /// The name in its certificate.
    pub host: &'a str,
    /// `ip:port`.
    pub page_addr: &'a str,
}

impl<'a> From<&'a Member> for Address<'a> {
    fn from(member: &'a Member) -> Self {
        Self { host: member.host.as_str(), page_addr: &member.page_addr }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No coordinator has given this host its number yet.
    #[error("not welcomed")]
    NotWelcomed,
    #[error("its agent is of an earlier version")]
    TooOld,
    /// The other agent refuses, for this reason.
    #[error("{0}")]
    Refused(String),
    #[error("it does not answer")]
    Silent,
    #[error(transparent)]
    Conn(#[from] ConnError),
}

/// The error that ends the connection of a caller who is not expected.
pub fn not_expected() -> CallError {
    FrameError::Unexpected { got: Kind::Hello }.into()
}

impl From<FrameError> for CallError {
    fn from(error: FrameError) -> Self {
        Self::Conn(error.into())
    }
}

/// This agent as a caller.
#[derive(Clone, Copy, Debug, Default)]
pub struct Dialer<'a> {
    pub host_id: u32,
    pub tls: Option<&'a Tls>,
    /// The marks for calls that go on to carry memory or disks.
    pub dscp: Dscp,
}

impl Dialer<'_> {
    /// Connects and greets, within the time limit of greetings. Cancel safe.
    pub async fn call(self, to: Address<'_>, role: Role) -> Result<Call, CallError> {
        let Self { host_id, tls, dscp } = self;
        let Address { host, page_addr } = to;
        let hello = Hello { host_id, role };
        let carries_pages = matches!(
            hello.role,
            Role::Blocks { .. }
                | Role::Disk { .. }
                | Role::File { .. }
                | Role::Replica { .. }
                | Role::Carried { .. }
                | Role::Prepare { .. }
        );
        let dscp = if carries_pages { dscp } else { Dscp::default() };
        match conn::dial_marked(page_addr, host, &hello, tls, dscp).await {
            Ok((framed, marks)) => Ok(Call { framed, marks: carries_pages.then_some(marks) }),
            Err(error) if is_too_old(&hello.role, &error, tls) => Err(CallError::TooOld),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether the caller may go on as with an older agent. Over plain TCP that is a guess, which is
/// made only for the roles that have a fallback.
fn is_too_old(role: &Role, error: &ConnError, tls: Option<&Tls>) -> bool {
    error.shows_older_agent(tls)
        && match role {
            Role::Blocks { .. } => true,
            // The fallback leaves a check out, so a connection that has broken must not lead to it.
            Role::Compare { .. } => matches!(error, ConnError::TooOld | ConnError::Closed),
            _ => matches!(error, ConnError::TooOld),
        }
}

/// Either end of a greeted connection. No method is cancel safe, so a call is of no further use
/// after [`CallError::Silent`].
pub struct Call {
    framed: Framed,
    marks: Option<Marks>,
}

impl Call {
    /// Answers the greeting of a caller.
    pub async fn accept(mut framed: Framed, own_host: u32) -> Result<Self, CallError> {
        conn::accept(&mut framed.1, own_host).await?;
        Ok(Self { framed, marks: None })
    }

    pub async fn send(&mut self, kind: Kind, payload: &[u8]) -> Result<(), CallError> {
        self.framed.1.send(kind, &[payload]).await?;
        Ok(())
    }

    /// The other side gets [`CallError::Refused`].
    pub async fn refuse(&mut self, why: &str) -> Result<(), CallError> {
        self.send(Kind::Abort, why.as_bytes()).await
    }

    /// The next frame, of any kind.
    pub async fn next(&mut self, limit: Duration) -> Result<(Kind, Vec<u8>), CallError> {
        let mut payload = Vec::new();
        let kind = timeout(limit, self.framed.0.next(&mut payload)).await;
        Ok((kind.map_err(|_| CallError::Silent)??, payload))
    }

    /// The payload of the next frame, which must be of this kind.
    pub async fn receive(&mut self, kind: Kind, limit: Duration) -> Result<Vec<u8>, CallError> {
        match self.next(limit).await? {
            (got, payload) if got == kind => Ok(payload),
            (Kind::Abort, why) => Err(CallError::Refused(String::from_utf8_lossy(&why).into())),
            (got, _) => Err(FrameError::Unexpected { got }.into()),
        }
    }

    /// Sends a request and receives its answer, both within `limit`.
    pub async fn ask(
        &mut self,
        kind: Kind,
        request: &[u8],
        limit: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let exchange = async {
            self.send(kind, request).await?;
            self.receive(kind, limit).await
        };
        timeout(limit, exchange).await.unwrap_or(Err(CallError::Silent))
    }

    /// The means to change the marks of its packets. They keep the socket open.
    pub fn take_marks(&mut self) -> Option<Marks> {
        self.marks.take()
    }

    /// Whether the other agent lists a VM's network disks in each attempt.
    pub fn lists_network_disks(&self) -> bool {
        self.framed.1.lists_network_disks()
    }

    pub fn into_framed(self) -> Framed {
        self.framed
    }
}

#[cfg(test)]
mod tests {
    use rackferry_tls::authority::LIFE;
    use rackferry_tls::{Admission, Authority, Identity, Role as Who};
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    /// Calls the agent of b1, which hangs up unless it `knows` the role.
    async fn call(
        role: Role,
        tls: Option<&Tls>,
        knows: bool,
    ) -> (Result<Call, CallError>, Option<Call>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = Address { host: "b1", page_addr: &listener.local_addr().unwrap().to_string() };
        let called = async {
            let (stream, _, ticket) = Admission::default().accept(&listener).await;
            let (_, _, framed) = conn::greeting(stream, tls, ticket).await.unwrap();
            Some(Call::accept(knows.then_some(framed)?, 2).await.unwrap())
        };
        tokio::join!(Dialer { tls, ..Dialer::default() }.call(to, role), called)
    }

    async fn compare(knows: bool) -> (Result<Call, CallError>, Option<Call>) {
        call(Role::Compare { migration_id: "mig-1".to_owned() }, None, knows).await
    }

    #[tokio::test]
    async fn a_hang_up_shows_an_older_agent_only_without_tls() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("b1");
        let authority = Authority::create(folder.path()).unwrap();
        authority.issue(&own, &Identity::new(Who::Agent, "b1"), LIFE).unwrap();
        let tls = Tls::open(&own, &[Who::Agent]).unwrap();
        let role = Role::Blocks { migration: 1, number: 0 };
        assert!(matches!(call(role.clone(), None, false).await.0, Err(CallError::TooOld)));
        let secured = call(role, Some(&tls), false).await.0;
        assert!(matches!(secured, Err(CallError::Conn(error)) if error.is_hang_up()));
    }

    #[tokio::test]
    async fn each_failure_of_a_call_has_its_own_error() {
        assert!(matches!(compare(false).await.0, Err(CallError::TooOld)));
        let (Ok(mut caller), Some(mut called)) = compare(true).await else { panic!("no call") };
        called.send(Kind::Compare, b"yes").await.unwrap();
        called.refuse("no room").await.unwrap();
        called.send(Kind::Console, b"").await.unwrap();
        let mut ask = async |limit| caller.ask(Kind::Compare, b"well?", limit).await;
        assert_eq!(ask(LIMIT).await.unwrap(), b"yes");
        assert!(matches!(ask(LIMIT).await, Err(CallError::Refused(why)) if why == "no room"));
        assert!(matches!(ask(LIMIT).await, Err(CallError::Conn(ConnError::Frame(_)))));
        assert!(matches!(ask(Duration::from_millis(20)).await, Err(CallError::Silent)));
        assert_eq!(called.receive(Kind::Compare, LIMIT).await.unwrap(), b"well?");
    }
}
