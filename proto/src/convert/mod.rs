//! The only place that converts between messages and the model: words, options, counters, orders,
//! reports and views.
//!
//! From the model to messages everything has a value. From messages, a value that this version does
//! not know is refused ([`Invalid`]) or none, as the type says: programs of the next version may
//! send it.

mod balance;
mod carrier;
mod forecast;
mod group;
mod older;
mod options;
mod order;
mod preparation;
mod protection;
mod report;
mod same;
mod sample;
mod view;
mod words;

use rackferry_model::{MigrationId, name::is_received_name};
use thiserror::Error;

pub use options::chosen;
pub use rackferry_model::control::STRANGERS_NAMED;
pub use report::{cards, devices, host_report, message};
pub use view::all;

/// A message is malformed: the field, and behind a colon what is wrong with it, if that is more
/// than its form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{}", sentence(.0))]
pub struct Invalid(pub &'static str);

fn sentence(field: &str) -> String {
    if field.contains(':') { field.to_owned() } else { format!("{field} is missing or malformed") }
}

/// The value of an enum's number; none if it is unspecified, or of a later version.
pub fn word<T>(number: i32) -> Option<T>
where
    T: FromNumber,
{
    T::from_number(number)
}

/// A word that an enum of a message carries.
pub trait FromNumber: Sized {
    /// The value of a number; none if it is unspecified, or of a later version.
    fn from_number(number: i32) -> Option<Self>;
}

/// As much of a text as people read, without what a terminal would obey.
pub fn readable(text: String, limit: usize) -> String {
    let obeyed = |c: char| c.is_control() && c != '\n';
    if text.len() <= limit && !text.contains(obeyed) {
        return text;
    }
    text.chars().filter(|c| !obeyed(*c)).take(limit).collect()
}

/// A name as it was received.
pub fn name(text: String, field: &'static str) -> Result<String, Invalid> {
    if is_received_name(&text) { Ok(text) } else { Err(Invalid(field)) }
}

/// The id of a migration.
pub fn migration(text: &str) -> Result<MigrationId, Invalid> {
    text.parse().map_err(|_| Invalid("migration_id"))
}
