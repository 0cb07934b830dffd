//! How Nova compares a flavor's extra specs with an aggregate's metadata.

/// The key of the metadata that an extra spec asks for, if it does.
pub(super) fn aggregate_key(spec: &str) -> Option<&str> {
    match spec.split_once(':') {
        Some((scope, key)) => (scope == "aggregate_instance_extra_specs").then_some(key),
        None => Some(spec),
    }
}

/// The operators are those of `nova/scheduler/filters/extra_specs_ops.py`.
pub(super) fn matches(value: &str, wanted: &str) -> bool {
    let words: Vec<&str> = wanted.split_whitespace().collect();
    let [operator, first, ..] = words[..] else { return value == wanted };
    let numbers = value.parse::<f64>().ok().zip(first.parse::<f64>().ok());
    let order = numbers.and_then(|(value, wanted)| value.partial_cmp(&wanted));
    match operator {
        "=" | ">=" => order.is_some_and(|it| it.is_ge()),
        "<=" => order.is_some_and(|it| it.is_le()),
        "==" => order.is_some_and(|it| it.is_eq()),
        "!=" => order.is_some_and(|it| it.is_ne()),
        "s==" => value == first,
        "s!=" => value != first,
        "s<" => value < first,
        "s<=" => value <= first,
        "s>" => value > first,
        "s>=" => value >= first,
        "<in>" => value.contains(first),
        "<all-in>" => words[1..].iter().all(|word| value.contains(word)),
        "<or>" => words[1..].iter().step_by(2).any(|word| *word == value),
        _ => value == wanted,
    }
}
