//! QEMU's names for files that it was given open.

use std::sync::Arc;

/// What QEMU puts in front of the number of a set of descriptors.
const SET: &str = "/dev/fdset/";

/// Paths of files that QEMU knows by the number of a set of descriptors alone. Its errors are for
/// people, who know the paths.
#[derive(Clone, Debug, Default)]
pub struct FdSets(Arc<[(usize, String)]>);

impl FromIterator<(usize, String)> for FdSets {
    fn from_iter<I: IntoIterator<Item = (usize, String)>>(sets: I) -> Self {
        Self(sets.into_iter().collect())
    }
}

impl FdSets {
    /// What QEMU says, with the paths of the files.
    #[must_use]
    pub fn explain(&self, said: &str) -> String {
        let mut parts = said.split(SET);
        let mut out = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let digits = part.bytes().take_while(u8::is_ascii_digit).count();
            let (number, rest) = part.split_at(digits);
            let named = |(set, _): &&(usize, String)| number.parse() == Ok(*set);
            match self.0.iter().find(named) {
                Some((_, path)) => out.push_str(path),
                None => out.extend([SET, number]),
            }
            out.push_str(rest);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_sets_become_paths() {
        let sets: FdSets =
            [(2, "/vms/web.img".into()), (21, "/vms/db.img".into())].into_iter().collect();
        for (said, told) in [
            ("Failed to lock [/dev/fdset/2]", "Failed to lock [/vms/web.img]"),
            ("/dev/fdset/21: no, /dev/fdset/2: yes", "/vms/db.img: no, /vms/web.img: yes"),
            ("/dev/fdset/3 and /dev/fdset/", "/dev/fdset/3 and /dev/fdset/"),
            ("nothing of the kind", "nothing of the kind"),
        ] {
            assert_eq!(sets.explain(said), told);
        }
    }
}
