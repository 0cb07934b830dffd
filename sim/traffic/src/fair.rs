//! When transfers end that share links fairly.

pub use rackferry_fleet::fair::{Divider, Flow, Resource};

/// Something to be sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Transfer {
    /// What it uses.
    pub flow: Flow,
    /// Units.
    pub size: f64,
    /// When it begins, seconds.
    pub start: f64,
}

/// When each transfer has ended, seconds; infinite if a resource that it needs has nothing to give.
pub fn ends(capacities: &[f64], transfers: &[Transfer]) -> Vec<f64> {
    let mut left: Vec<f64> = transfers.iter().map(|transfer| transfer.size).collect();
    let mut ends = vec![f64::INFINITY; transfers.len()];
    let mut divider = Divider::default();
    let mut rates = Vec::new();
    let mut now = 0.0_f64;
    loop {
        let under_way: Vec<usize> = (0..transfers.len())
            .filter(|&n| transfers[n].start <= now && ends[n].is_infinite())
            .collect();
        let flows: Vec<&Flow> = under_way.iter().map(|&n| &transfers[n].flow).collect();
        divider.divide(capacities, &flows, &mut rates);
        let starts = transfers.iter().map(|transfer| transfer.start).filter(|&start| start > now);
        let over = |(&n, &rate): (&usize, &f64)| now + left[n] / rate;
        let next =
            starts.chain(under_way.iter().zip(&rates).map(over)).fold(f64::INFINITY, f64::min);
        if next.is_infinite() {
            return ends;
        }
        for (&n, &rate) in under_way.iter().zip(&rates) {
            let over = now + left[n] / rate;
            left[n] -= rate * (next - now);
            if over <= next {
                ends[n] = next;
            }
        }
        now = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_transfer_leaves_speeds_up_the_others() {
        let flow = Flow { uses: vec![(0, 1.0)], weight: 1.0, cap: f64::INFINITY, priority: 1 };
        let transfer = |size, start| Transfer { flow: flow.clone(), size, start };
        let transfers = [transfer(50.0, 0.0), transfer(100.0, 0.0), transfer(10.0, 5.0)];
        assert_eq!(ends(&[100.0], &transfers), [1.0, 1.5, 5.1]);
        assert_eq!(ends(&[0.0], &transfers), [f64::INFINITY; 3]);
    }
}
