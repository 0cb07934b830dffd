//! Weighted max-min fair shares of links; pure arithmetic.
//!
//! All flows of a priority rise together, each in proportion to its weight, until one of the
//! resources that it uses is full or its own cap is reached. What is left goes to the next
//! priority. That is what TCP connections that never lack data come to in the long run (Bertsekas
//! and Gallager, Data Networks, 6.5.2).

use std::{cmp::Reverse, collections::BinaryHeap};

/// Something that flows use up: a link in one direction, a network card, the processors of a host.
pub type Resource = u32;

/// One flow, in units of its own, bytes of guest memory for instance.
#[derive(Clone, Debug, PartialEq)]
pub struct Flow {
    /// What one unit takes of each resource; each resource is there once.
    pub uses: Vec<(Resource, f64)>,
    /// Units per second for each step of the common level; positive.
    pub weight: f64,
    /// Units per second at most.
    pub cap: f64,
    /// 0 is served first, then 1, then 2.
    pub priority: u8,
}

/// Priorities are below this.
const PRIORITIES: u8 = 3;

/// Divides resources. It keeps its buffers: one serves for many calls.
#[derive(Debug, Default)]
pub struct Divider {
    fillings: Vec<Filling>,
    members: Vec<Vec<u32>>,
    touched: Vec<Resource>,
    spare: Vec<f64>,
    heap: BinaryHeap<Reverse<(Level, Full)>>,
}

/// What is full at a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Full {
    Flow(u32),
    Resource(Resource),
}

/// How far all flows have risen.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Level(f64);

impl Eq for Level {}

impl Ord for Level {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Level {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// A resource while flows rise.
#[derive(Clone, Copy, Debug, Default)]
struct Filling {
    /// What was left of it at a level.
    left: f64,
    at: f64,
    /// How many flows rise, and what they take together for each step of the level.
    rising: u32,
    thirst: f64,
    /// What they take when all have their caps.
    most: f64,
    known: bool,
}

impl Filling {
    fn full(&self) -> Option<Level> {
        (self.rising > 0).then(|| Level(self.at + self.left / self.thirst.max(f64::MIN_POSITIVE)))
    }

    fn rise_to(&mut self, level: f64) {
        self.left = (self.left - (level - self.at) * self.thirst).max(0.0);
        self.at = level;
    }
}

impl Divider {
    /// Sets the rate of each flow, in its units per second; `capacities` are those of the resources
    /// by their numbers. A flow that uses nothing and has no cap gets an infinite rate.
    pub fn divide(&mut self, capacities: &[f64], flows: &[&Flow], rates: &mut Vec<f64>) {
        rates.clear();
        rates.resize(flows.len(), f64::INFINITY);
        self.fillings.resize(capacities.len(), Filling::default());
        self.members.resize_with(capacities.len(), Vec::new);
        for priority in 0..PRIORITIES {
            self.enter(capacities, flows, priority);
            self.fill(flows, rates);
            for &resource in &self.touched {
                self.members[resource as usize].clear();
            }
        }
        self.spare.resize(capacities.len(), 0.0);
        for resource in self.touched.drain(..) {
            let filling = std::mem::take(&mut self.fillings[resource as usize]);
            self.spare[resource as usize] = filling.left;
        }
    }

    /// What the latest division left of a resource that one of its flows uses, per second.
    pub fn spare(&self, resource: Resource) -> f64 {
        self.spare.get(resource as usize).copied().unwrap_or(0.0)
    }

    /// Enters the flows of a priority into the resources they use.
    fn enter(&mut self, capacities: &[f64], flows: &[&Flow], priority: u8) {
        for &resource in &self.touched {
            let filling = &mut self.fillings[resource as usize];
            (filling.at, filling.rising, filling.thirst, filling.most) = (0.0, 0, 0.0, 0.0);
        }
        self.heap.clear();
        for (number, flow) in flows.iter().enumerate().filter(|(_, f)| f.priority == priority) {
            for &(resource, part) in &flow.uses {
                let filling = &mut self.fillings[resource as usize];
                if !filling.known {
                    self.touched.push(resource);
                    filling.known = true;
                    filling.left = capacities[resource as usize].max(0.0);
                }
                filling.rising += 1;
                filling.thirst += part * flow.weight;
                filling.most += if part > 0.0 { part * flow.cap } else { 0.0 };
                self.members[resource as usize].push(number as u32);
            }
            if flow.cap.is_finite() {
                let level = Level(flow.cap / flow.weight);
                self.heap.push(Reverse((level, Full::Flow(number as u32))));
            }
        }
        for &resource in &self.touched {
            let filling = &self.fillings[resource as usize];
            // One that has enough for all caps stops no flow: most links, most of the time.
            if let Some(level) = filling.full().filter(|_| filling.most > filling.left) {
                self.heap.push(Reverse((level, Full::Resource(resource))));
            }
        }
    }

    /// Raises the level from one full resource or flow to the next.
    fn fill(&mut self, flows: &[&Flow], rates: &mut [f64]) {
        while let Some(Reverse((level, full))) = self.heap.pop() {
            match full {
                Full::Flow(number) => self.stop(number, level, flows, rates),
                Full::Resource(resource) => {
                    // If some of its flows have stopped since, it is full later, never earlier.
                    let Some(later) = self.fillings[resource as usize].full() else { continue };
                    if later > level {
                        self.heap.push(Reverse((later, full)));
                        continue;
                    }
                    let members = std::mem::take(&mut self.members[resource as usize]);
                    members.iter().for_each(|&number| self.stop(number, level, flows, rates));
                    self.members[resource as usize] = members;
                }
            }
        }
    }

    /// A flow rises no further.
    fn stop(&mut self, number: u32, Level(level): Level, flows: &[&Flow], rates: &mut [f64]) {
        let flow = flows[number as usize];
        let rate = &mut rates[number as usize];
        if rate.is_finite() {
            return;
        }
        *rate = (level * flow.weight).min(flow.cap);
        for &(resource, part) in &flow.uses {
            let filling = &mut self.fillings[resource as usize];
            filling.rise_to(level);
            filling.rising -= 1;
            filling.thirst -= part * flow.weight;
        }
    }
}

#[cfg(test)]
mod tests;
