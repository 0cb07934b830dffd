//! Ratios between the medians of two methods' runs.

use super::evacuate::Spread;

/// A figure of a run: its name with its unit, and its value if the run has one.
pub type Measure<T> = (&'static str, fn(&T) -> Option<f64>);

/// The runs of each method, in the order of their first runs.
pub fn by_method<T, M: PartialEq>(all: &[T], method: fn(&T) -> M) -> Vec<(M, Vec<&T>)> {
    let mut methods: Vec<(M, Vec<&T>)> = Vec::new();
    for run in all {
        match methods.iter_mut().find(|(known, _)| *known == method(run)) {
            Some((_, runs)) => runs.push(run),
            None => methods.push((method(run), vec![run])),
        }
    }
    methods
}

/// None unless every run has the figure: leaving failed runs out would flatter a method.
pub fn median<T>(runs: &[&T], figure: fn(&T) -> Option<f64>) -> Option<f64> {
    let values: Vec<f64> = runs.iter().copied().map(figure).collect::<Option<_>>()?;
    Some(Spread::of(values.into_iter()).median)
}

/// Each of Rackferry's methods over each stock method.
pub fn describe<T, M: Copy + std::fmt::Display>(
    methods: &[(M, Vec<&T>)],
    is_stock: fn(M) -> bool,
    measures: &[Measure<T>],
) -> String {
    let (stock, ours): (Vec<_>, Vec<_>) = methods.iter().partition(|(method, _)| is_stock(*method));
    let mut text = String::new();
    for (method, runs) in ours {
        for (other, others) in &stock {
            let (count, other_count) = (runs.len(), others.len());
            text += &format!("\n{method} over {other}, medians of {count} and {other_count}:\n");
            for (name, figure) in measures {
                if let Some((over, under)) = median(runs, *figure).zip(median(others, *figure)) {
                    text += &format!("  {name}: {over:.1} / {under:.1} = {:.2}\n", over / under);
                }
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_of_medians_and_of_figures_that_all_runs_have() {
        let runs = [("ours", 1.0), ("stock", 4.0), ("ours", 9.0), ("ours", 2.0)];
        let measures: [Measure<(&str, f64)>; 2] =
            [("all", |run| Some(run.1)), ("some", |run| (run.1 < 5.0).then_some(run.1))];
        assert_eq!(
            describe(&by_method(&runs, |run| run.0), |method| method == "stock", &measures),
            "\nours over stock, medians of 3 and 1:\n  all: 2.0 / 4.0 = 0.50\n"
        );
    }
}
