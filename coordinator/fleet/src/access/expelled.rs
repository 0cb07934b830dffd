//! The list of expelled certificates, checked in every handshake.

use crate::{
    records::{ExpelledRecord, Record},
    refusal::Refusal,
    state::State,
};

/// Certificates that may be expelled: every agent keeps the list, and gets it whole with each
/// change.
pub const EXPELLED: usize = 4096;

/// Expels a name, or one certificate of it. Said again, the record of the first time stays.
pub(crate) fn expel(state: &mut State, record: ExpelledRecord) -> Result<(), Refusal> {
    let known = state.store.expelled().contains_key(&(record.name.clone(), record.serial.clone()));
    let count = state.store.expelled().len();
    if !known && count >= EXPELLED {
        return Err(Refusal::TooManyExpelled(count));
    }
    if !known {
        state.note(false, notice(&record));
        // What was meant to let it in must not outlive this.
        let own = record.serial.is_none().then_some(record.name.as_str());
        for host in own.into_iter().chain([rackferry_model::name::ANY_HOST]).map(Into::into) {
            if state.store.tokens().contains_key(&host) {
                state.store.remove_token(&host);
            }
        }
        state.store.put(Record::Expelled(record));
    }
    Ok(())
}

/// Takes a name, or one certificate of it, off the list.
pub(crate) fn readmit(state: &mut State, name: &str, serial: Option<&str>) -> Result<(), Refusal> {
    if !state.store.remove_expelled(name, serial) {
        return Err(Refusal::NotExpelled(name.to_owned()));
    }
    state.note(false, format!("{name} is readmitted"));
    Ok(())
}

fn notice(record: &ExpelledRecord) -> String {
    let ExpelledRecord { name, serial, by, .. } = record;
    match serial {
        None => format!("{name} is expelled, by {by}"),
        Some(serial) => format!("the certificate {serial} of {name} is expelled, by {by}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, Effect, Fleet, Key, Limits, Moment, TokenRecord};

    const NOW: Moment = Moment(1000);

    fn record(name: &str, serial: Option<&str>) -> ExpelledRecord {
        ExpelledRecord {
            name: name.to_owned(),
            serial: serial.map(str::to_owned),
            by: "admin anna".to_owned(),
            at: NOW,
        }
    }

    fn fleet(records: impl IntoIterator<Item = Record>) -> Fleet {
        Fleet::new(Limits::default(), records, NOW)
    }

    fn changes(out: Vec<Effect>) -> Vec<Change> {
        let persisted = out.into_iter().filter_map(|effect| match effect {
            Effect::Persist(changes) => Some(changes),
            _ => None,
        });
        persisted.flatten().collect()
    }

    #[test]
    fn what_is_expelled_is_written_down_and_stays_until_it_is_readmitted() {
        let (mut fleet, mut out) = (fleet([]), Vec::new());
        fleet.expel(record("h1", None), NOW, &mut out).unwrap();
        let written = changes(std::mem::take(&mut out));
        assert_eq!(written, [Change::Put(Record::Expelled(record("h1", None)))]);
        let later = ExpelledRecord { by: "admin bert".to_owned(), ..record("h1", None) };
        fleet.expel(later, NOW, &mut out).unwrap();
        assert_eq!(changes(std::mem::take(&mut out)), [], "the first time stays");

        let mut fleet = self::fleet([Record::Expelled(record("h1", None))]);
        assert_eq!(fleet.check_not_expelled("h1"), Err(Refusal::Expelled("h1".to_owned())));
        let other = fleet.readmit("h1", Some("a"), NOW, &mut out);
        assert_eq!(other, Err(Refusal::NotExpelled("h1".to_owned())));
        fleet.readmit("h1", None, NOW, &mut out).unwrap();
        assert_eq!(changes(out), [Change::Remove(Key::Expelled("h1".to_owned(), None))]);
        assert_eq!(fleet.check_not_expelled("h1"), Ok(()));
    }

    #[test]
    fn a_host_that_is_expelled_gets_no_token_and_uses_none() {
        let token = TokenRecord { host: "h1".into(), digest: "d".into(), expires: Moment(2000) };
        let mut fleet = fleet([Record::Token(token.clone())]);
        let mut out = Vec::new();
        fleet.expel(record("h1", Some("a")), NOW, &mut out).unwrap();
        assert_eq!(fleet.check_token(&"h1".into(), "d", NOW), Ok(()), "one certificate alone");
        fleet.expel(record("h1", None), NOW, &mut out).unwrap();
        let expelled = Err(Refusal::Expelled("h1".to_owned()));
        assert_eq!(fleet.check_token(&"h1".into(), "d", NOW), expelled);
        assert_eq!(fleet.create_token(token, NOW, &mut out), expelled);
        fleet.readmit("h1", None, NOW, &mut out).unwrap();
        assert_eq!(fleet.check_token(&"h1".into(), "d", NOW), Err(Refusal::Token), "it is gone");
    }

    #[test]
    fn the_list_is_bounded() {
        let all = (0..EXPELLED).map(|n| Record::Expelled(record(&format!("h{n}"), None)));
        let mut full = fleet(all);
        let refused = full.expel(record("one-more", None), NOW, &mut Vec::new());
        assert_eq!(refused, Err(Refusal::TooManyExpelled(EXPELLED)));
        assert_eq!(full.expel(record("h1", None), NOW, &mut Vec::new()), Ok(()));
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let text = r#"{"expelled.v1":{"name":"h1","serial":null,"by":"admin anna","at":1000}}"#;
        let read: Record = serde_json::from_str(text).unwrap();
        assert_eq!(read, Record::Expelled(record("h1", None)));
    }
}
