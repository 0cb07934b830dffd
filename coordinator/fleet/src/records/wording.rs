//! The sentences that stored records and files of plans hold without a code, and that are read again.
//! They are part of those formats, so they are never reworded, and are read only here.

use super::StayingVm;

/// Begins the reason of a VM that the rules of its manager keep from all targets.
pub const NO_TARGET: &str = "its manager would refuse every target that has room";
/// Begins the last part of a migration's reason: the manager's advice when it ended.
pub const AT_THAT_TIME: &str = "at that time, ";

impl StayingVm {
    pub const EXCLUDED: &str = "excluded";
    pub const NOT_SELECTED: &str = "its labels in the inventory do not match the selector";

    /// The request leaves it out, though it may be able to move.
    pub fn is_unwanted(&self) -> bool {
        [Self::EXCLUDED, Self::NOT_SELECTED].contains(&self.why.as_str())
    }

    /// The rules of its manager keep it from all targets.
    pub fn has_no_target(&self) -> bool {
        self.why.starts_with(NO_TARGET)
    }
}

/// The reason of a migration without its manager's advice, if it has such.
pub fn without_advice(reason: &str) -> Option<&str> {
    reason.split_once(&format!("; {AT_THAT_TIME}")).map(|(cause, _)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sentences_that_2383a429_has_stored_are_understood() {
        for (why, expected) in [
            ("excluded", [true, false]),
            ("its labels in the inventory do not match the selector", [true, false]),
            ("its manager would refuse every target that has room: its zone", [false, true]),
            ("it is paused", [false, false]),
        ] {
            let one = StayingVm { vm: "db".into(), host: None, why: why.to_owned() };
            assert_eq!([one.is_unwanted(), one.has_no_target()], expected, "{why}");
        }
        let reasons = ["it failed; no host; at that time, it was locked", "it failed; no host"];
        assert_eq!(reasons.map(without_advice), [Some("it failed; no host"), None]);
    }
}
