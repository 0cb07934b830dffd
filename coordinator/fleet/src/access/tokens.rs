//! Join tokens: each admits one host once, or every new host; the log stores only a digest.

use rackferry_model::{HostName, name::ANY_HOST};

use crate::{
    records::{Moment, Record, TokenRecord},
    refusal::Refusal,
    state::State,
};

/// Tokens that may wait to be used: as many as hosts are set up at a time.
pub const TOKENS: usize = 4096;

/// Keeps a token for a host, in place of an older one of that host.
pub(crate) fn create_token(state: &mut State, token: TokenRecord) -> Result<(), Refusal> {
    state.check_not_expelled(token.host.as_str())?;
    let tokens = state.store.tokens().values();
    let expired = tokens.filter(|token| token.expires <= state.now);
    let expired: Vec<_> = expired.map(|token| token.host.clone()).collect();
    expired.iter().for_each(|host| state.store.remove_token(host));
    let waiting = state.store.tokens().len();
    let kept = waiting < TOKENS || state.store.tokens().contains_key(&token.host);
    if kept {
        state.store.put(Record::Token(token));
    }
    if kept { Ok(()) } else { Err(Refusal::TooManyTokens(waiting)) }
}

/// Whether this is the token of a host; it is not used up.
pub(crate) fn check_token(
    state: &State,
    host: &HostName,
    digest: &str,
    now: Moment,
) -> Result<(), Refusal> {
    state.check_not_expelled(host.as_str())?;
    let is_for = |host: &HostName| {
        let token = state.store.tokens().get(host);
        token.is_some_and(|token| token.digest == digest && now < token.expires)
    };
    // Many hosts know the shared token: none may get the name of another.
    let is_new = !state.store.hosts().contains_key(host);
    let good = host.as_str() != ANY_HOST && (is_for(host) || is_new && is_for(&ANY_HOST.into()));
    if good { Ok(()) } else { Err(Refusal::Token) }
}

/// Uses the token of a host up, if this is it.
pub(crate) fn use_token(state: &mut State, host: &HostName, digest: &str) -> Result<(), Refusal> {
    check_token(state, host, digest, state.now)?;
    if state.store.tokens().get(host).is_some_and(|token| token.digest == digest) {
        state.store.remove_token(host);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, Effect, Fleet, Key, Limits};

    const NOW: Moment = Moment(1000);

    fn token(host: &str, digest: &str) -> TokenRecord {
        TokenRecord { host: host.into(), digest: digest.into(), expires: Moment(2000) }
    }

    fn fleet(tokens: impl IntoIterator<Item = TokenRecord>) -> Fleet {
        Fleet::new(Limits::default(), tokens.into_iter().map(Record::Token), NOW)
    }

    #[test]
    fn a_token_is_good_once() {
        let (mut fleet, mut out) = (fleet([]), Vec::new());
        assert_eq!(fleet.create_token(token("h1", "d"), NOW, &mut out), Ok(()));
        let put = Change::Put(Record::Token(token("h1", "d")));
        assert_eq!(out, [Effect::Persist(vec![put]), Effect::Publish]);
        out.clear();
        assert_eq!(fleet.use_token(&"h1".into(), "d", NOW, &mut out), Ok(()));
        let remove = Change::Remove(Key::Token("h1".into()));
        assert_eq!(out, [Effect::Persist(vec![remove]), Effect::Publish]);
        out.clear();
        assert_eq!(fleet.use_token(&"h1".into(), "d", NOW, &mut out), Err(Refusal::Token));
        assert_eq!(out, []);
    }

    #[test]
    fn only_the_newest_of_a_host_is_good_and_only_in_time() {
        let mut fleet = fleet([token("h1", "old"), token("h2", "other")]);
        fleet.create_token(token("h1", "new"), NOW, &mut Vec::new()).unwrap();
        for (host, digest, now) in [
            ("h1", "old", NOW),
            ("h1", "other", NOW),
            ("h3", "new", NOW),
            ("h1", "new", Moment(2000)),
        ] {
            assert_eq!(fleet.check_token(&host.into(), digest, now), Err(Refusal::Token));
            let used = fleet.use_token(&host.into(), digest, now, &mut Vec::new());
            assert_eq!(used, Err(Refusal::Token), "{host} {digest}");
        }
    }

    #[test]
    fn those_that_expired_make_room() {
        let full = |expires| {
            (0..TOKENS).map(move |n| TokenRecord { expires, ..token(&format!("h{n}"), "d") })
        };
        let mut new = fleet(full(Moment(2000)));
        let refused = new.create_token(token("new", "d"), NOW, &mut Vec::new());
        assert_eq!(refused, Err(Refusal::TooManyTokens(TOKENS)));
        let mut old = fleet(full(NOW));
        assert_eq!(old.create_token(token("new", "d"), NOW, &mut Vec::new()), Ok(()));
        assert_eq!(
            old.check_token(&"h0".into(), "d", Moment(0)),
            Err(Refusal::Token),
            "it is gone"
        );
    }

    #[test]
    fn the_shared_token_admits_only_new_hosts_until_one_is_expelled() {
        let known = crate::HostRecord::new("old".into(), crate::HostId(1), "r".into(), 1);
        let records = [Record::Token(token(ANY_HOST, "d")), Record::Host(known)];
        let (mut fleet, out) = (Fleet::new(Limits::default(), records, NOW), &mut Vec::new());
        for (host, digest, admitted) in [
            ("h1", "d", true),
            ("*", "d", false),
            ("old", "d", false),
            ("h2", "x", false),
            ("h2", "d", true),
        ] {
            assert_eq!(fleet.use_token(&host.into(), digest, NOW, out).is_ok(), admitted, "{host}");
        }
        assert!(fleet.check_token(&"h3".into(), "d", Moment(2000)).is_err());
        let expelled =
            crate::ExpelledRecord { name: "h1".into(), serial: None, by: "a".into(), at: NOW };
        fleet.expel(expelled, NOW, out).unwrap();
        assert!(fleet.check_token(&"h3".into(), "d", NOW).is_err());
    }
}
