//! Numbers with their nouns.

use std::fmt::Display;

/// `1 VM`, `2 VMs`.
pub fn counted(number: impl Display, noun: &str) -> String {
    counted_as(number, noun, &format!("{noun}s"))
}

/// For other plurals than with an s: `1 VM is`, `2 VMs are`.
pub fn counted_as(number: impl Display, one: &str, many: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { one } else { many })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 11].map(|vms| super::counted(vms, "VM")), ["0 VMs", "1 VM", "11 VMs"]);
    }
}
