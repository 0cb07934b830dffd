//! The load of links since the dashboard started, for an hour at most.

use std::collections::{BTreeMap, VecDeque};

use rackferry_charts::{Axis, Chart, Line};
use rackferry_model::view::Link;

/// Seconds that a chart shows.
const SPAN: (f64, f64) = (60.0, 3600.0);
/// Samples further apart have a gap between them.
const GAP: f64 = 4.0;
const POINTS: usize = 240;

/// When, and bytes per second: forth, back, and the limit or NaN.
type Sample = (f64, [f64; 3]);

#[derive(Default)]
pub struct Loads(BTreeMap<String, VecDeque<Sample>>);

impl Loads {
    pub fn note(&mut self, now: f64, links: &[Link]) {
        let with_sample = |link: &Link| {
            let mut samples = self.0.remove(&link.name).unwrap_or_default();
            samples.drain(..samples.partition_point(|(at, _)| now - at > SPAN.1));
            if samples.back().is_some_and(|(at, _)| now - at > GAP) {
                samples.push_back((now, [f64::NAN; 3]));
            }
            let rates = [
                link.forth.sent_bytes_per_second,
                link.back.sent_bytes_per_second,
                link.allowed_now(),
            ];
            samples.push_back((now, rates.map(|rate| rate.map_or(f64::NAN, |it| it as f64))));
            (link.name.clone(), samples)
        };
        self.0 = links.iter().map(with_sample).collect();
    }

    /// Its highest rate, in parts of what it can carry.
    pub fn peak(&self, link: &Link) -> f64 {
        let rates = self.0.get(&link.name).into_iter().flatten().map(|(_, it)| it[0].max(it[1]));
        rates.fold(0.0, f64::max) / link.bytes_per_second.max(1) as f64
    }

    pub fn chart(&self, link: &Link) -> String {
        let samples: Vec<Sample> = self.0.get(&link.name).into_iter().flatten().copied().collect();
        let [first, now] = [samples.first(), samples.last()].map(|it| it.map_or(0.0, |it| it.0));
        let span = (now - first).max(SPAN.0);
        let most = samples.iter().flat_map(|it| it.1).fold(0.0, f64::max);
        let top = if most > 0.0 { most * 1.2 } else { link.bytes_per_second.max(1) as f64 };
        let (unit, letter) = if top > 125e6 { (125e6, 'G') } else { (125e3, 'M') };
        let line = |name, series, of: usize| {
            let mean = |some: &[Sample]| {
                (
                    some[0].0 - now + span,
                    some.iter().map(|it| it.1[of]).sum::<f64>() / some.len() as f64 / unit,
                )
            };
            Line {
                name,
                series,
                points: samples.chunks(samples.len().div_ceil(POINTS).max(1)).map(mean).collect(),
            }
        };
        Chart {
            title: &format!("migrations on {}, bits per second", link.name),
            x: Axis::past(span),
            y: Axis::linear(top / unit, |at| format!("{} {letter}", at as f32)),
            mark: None,
            // Blue and orange differ in every common kind of colour blindness.
            lines: vec![
                line("limit".to_owned(), None, 2),
                line(format!("to {}", link.a), Some(2), 1),
                line(format!("to {}", link.b), Some(0), 0),
            ],
        }
        .svg()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_leaves_a_gap_and_old_samples_go() {
        let mut link = Link::from(rackferry_proto::v1::LinkStatus::default());
        link.forth.sent_bytes_per_second = Some(1);
        let mut loads = Loads::default();
        for now in [0.0, 3598.0, 3599.0, 3610.0] {
            loads.note(now, std::slice::from_ref(&link));
        }
        assert!(
            loads.0[""].iter().map(|it| it.1[0].is_nan()).eq([true, false, false, true, false])
        );
        loads.note(3611.0, &[]);
        assert!(loads.0.is_empty());
    }
}
