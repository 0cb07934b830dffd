//! Exit codes of the command line, also used as `result_code` in messages and JSON.

use serde::{Serialize, Serializer};

/// An exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ResultCode {
    /// The command is done. Only a command that has asked the sources proves them empty by this.
    Done = 0,
    /// An unexpected error.
    Unexpected = 1,
    /// The command is wrong, or names what is not there.
    Usage = 2,
    /// The request cannot be carried out now.
    NotFeasible = 3,
    /// The command finished, and VMs are or may be where they should not be; none of them is lost.
    Incomplete = 4,
    /// The work was cancelled.
    Cancelled = 5,
    /// The command no longer waits; the work goes on.
    StillRunning = 6,
    /// No coordinator can be reached, or the coordinator denies access.
    Unreachable = 7,
    /// A VM is paused, lost, or its owner is uncertain.
    OperatorNeeded = 8,
}

impl ResultCode {
    /// Every code, in order of the numbers.
    pub const ALL: [Self; 9] = [
        Self::Done,
        Self::Unexpected,
        Self::Usage,
        Self::NotFeasible,
        Self::Incomplete,
        Self::Cancelled,
        Self::StillRunning,
        Self::Unreachable,
        Self::OperatorNeeded,
    ];

    /// The code of a number; numbers of later versions are unexpected.
    pub fn from_number(number: u32) -> Self {
        let mut all = Self::ALL.into_iter();
        all.find(|code| *code as u32 == number).unwrap_or(Self::Unexpected)
    }

    /// The meaning of the code, for the man page and for docs/codes.md; Markdown without blocks.
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Done => {
                "done; after `evacuate`, `apply` or `status EVACUATION`, the sources are empty and no VM was harmed"
            }
            Self::Unexpected => "unexpected error",
            Self::Usage => {
                "wrong usage: bad arguments, missing `--yes` without a terminal, unknown name, invalid inventory file, \
                 or changed plan file"
            }
            Self::NotFeasible => {
                "not possible now: VM busy or not movable, agent not connected, too little memory, target cordoned, \
                 evacuation ended or not yet ended, another change of the cluster running, site changed since the \
                 plan; `check`, `plan`: a VM cannot move; `check`: the VMs of a host are unknown"
            }
            Self::Incomplete => {
                "incomplete: the sources may not be empty (VMs left behind, left out or newly started, or an agent not \
                 connected), or a VM was not moved; `plan`: VMs are left out; `doctor`: there are problems"
            }
            Self::Cancelled => "cancelled, or declined at the prompt",
            Self::StillRunning => {
                "still running: `--timeout` or `--deadline` has passed, or the work shown has not ended"
            }
            Self::Unreachable => {
                "no access: no coordinator is reachable, none has been the leader for 10 s, or the certificate is \
                 missing, invalid or lacks the role"
            }
            Self::OperatorNeeded => {
                "operator needed: a VM is lost or paused, its owner is uncertain, or its manager has broken it after \
                 it left its source"
            }
        }
    }
}

impl Serialize for ResultCode {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u32(*self as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_back() {
        for (number, code) in (0..).zip(ResultCode::ALL) {
            assert_eq!(code as u32, number);
            assert_eq!(ResultCode::from_number(number), code);
        }
        assert_eq!(ResultCode::from_number(77), ResultCode::Unexpected);
    }
}
