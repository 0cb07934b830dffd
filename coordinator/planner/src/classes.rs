//! Classes of contents that are shared by the same VMs.
//!
//! Contents of one source rack that are held by the same VMs and can be had in the same target
//! racks cost the same wherever these VMs go. So they are one class with the sum of their bytes; a
//! rack of VMs of one image has few of them.

use std::collections::{BTreeMap, HashMap, HashSet};

use rackferry_dedup_index::Tally;
use rackferry_fleet::RackName;

use crate::Problem;

/// Most samples of all VMs together; beyond it every second one is left out, and again. 2,000 VMs
/// of 8 GiB have 2 million.
const SAMPLES_MAX: usize = 8 << 20;
/// Most samples times racks, for the same reason: four bytes each.
const CELLS_MAX: usize = 256 << 20;
/// Between VMs and racks in the key of a class.
const BORDER: u32 = u32::MAX;

/// Classes of contents.
#[derive(Debug, Default)]
pub(crate) struct Classes {
    /// One content in 2^bits was sampled.
    pub(crate) bits: u8,
    /// What each class has.
    tallies: Vec<Tally>,
    /// Compressed bytes of each class.
    weights: Vec<f64>,
    /// Which racks have it: a row of words a class.
    served: Vec<u64>,
    words: usize,
    /// Classes of each VM.
    of_vm: Vec<Vec<u32>>,
    /// What a VM alone has, and no rack.
    alone: Vec<Tally>,
    /// Compressed bytes of that, and all that it sends beside contents.
    weights_alone: Vec<f64>,
}

/// A sampled content of a VM.
struct Sample {
    source: u32,
    token: u64,
    vm: u32,
    bytes: u32,
}

impl Classes {
    /// The classes of a problem's VMs. Sketches of another epoch than the latest are left out.
    pub(crate) fn new(problem: &Problem) -> Self {
        let (epoch, bits) = threshold(problem);
        let mut samples = samples(problem, epoch, bits);
        samples.sort_unstable_by_key(|sample| (sample.source, sample.token, sample.vm));
        let served = served(problem, &samples, epoch, bits);
        let words = problem.racks.len().div_ceil(64);
        let vms = problem.vms.len();
        let mut classes = Self {
            bits,
            words,
            of_vm: vec![Vec::new(); vms],
            alone: vec![Tally::default(); vms],
            ..Self::default()
        };
        let mut known: HashMap<Vec<u32>, usize> = HashMap::new();
        let mut key = Vec::new();
        for same in samples.chunk_by(|a, b| (a.source, a.token) == (b.source, b.token)) {
            let racks = served.get(&same[0].token).map_or(&[][..], Vec::as_slice);
            if same.len() == 1 && racks.is_empty() {
                classes.alone[same[0].vm as usize].add(same[0].bytes);
                continue;
            }
            key.clear();
            key.extend(same.iter().map(|sample| sample.vm));
            key.push(BORDER);
            key.extend(racks);
            let class = match known.get(&key) {
                Some(&class) => class,
                None => {
                    let class = classes.open(same, racks);
                    known.insert(key.clone(), class);
                    class
                }
            };
            classes.tallies[class].add(same[0].bytes);
        }
        let bytes = |tally: &Tally| tally.bytes(bits).expected;
        classes.weights = classes.tallies.iter().map(bytes).collect();
        let alone = classes.alone.iter().zip(&problem.vms);
        classes.weights_alone = alone.map(|(tally, vm)| bytes(tally) + vm.other_bytes()).collect();
        classes
    }

    fn open(&mut self, same: &[Sample], racks: &[u32]) -> usize {
        let class = self.tallies.len();
        self.tallies.push(Tally::default());
        let row = self.served.len();
        self.served.resize(row + self.words, 0);
        for &rack in racks {
            self.served[row + rack as usize / 64] |= 1 << (rack % 64);
        }
        for sample in same {
            self.of_vm[sample.vm as usize].push(class as u32);
        }
        class
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.weights.len()
    }

    /// Those that a VM has.
    pub(crate) fn of_vm(&self, vm: usize) -> &[u32] {
        &self.of_vm[vm]
    }

    /// Compressed bytes of a class.
    pub(crate) fn bytes(&self, class: u32) -> f64 {
        self.weights[class as usize]
    }

    /// Compressed bytes that a VM sends wherever it goes.
    pub(crate) fn bytes_alone(&self, vm: usize) -> f64 {
        self.weights_alone[vm]
    }

    /// A rack has the class already.
    pub(crate) fn is_served(&self, class: u32, rack: usize) -> bool {
        self.served[class as usize * self.words + rack / 64] >> (rack % 64) & 1 == 1
    }

    /// Some rack has the class already.
    pub(crate) fn is_served_anywhere(&self, class: u32) -> bool {
        let row = class as usize * self.words;
        self.served[row..row + self.words].iter().any(|word| *word != 0)
    }

    /// The samples of a class.
    pub(crate) fn tally(&self, class: u32) -> Tally {
        self.tallies[class as usize]
    }

    /// The samples that a VM alone has.
    pub(crate) fn alone(&self, vm: usize) -> Tally {
        self.alone[vm]
    }
}

/// The latest epoch, and the threshold at which its sketches are compared.
fn threshold(problem: &Problem) -> (u32, u8) {
    let contents = problem.vms.iter().filter_map(|vm| vm.content.as_deref());
    let sketches: Vec<_> = contents.map(|content| &content.sketch).collect();
    let epoch = sketches.iter().map(|sketch| sketch.epoch()).max().unwrap_or(0);
    let current = sketches.iter().filter(|sketch| sketch.epoch() == epoch);
    let racks = problem.racks.iter().flat_map(|rack| &rack.served).map(|held| &held.sketch);
    let racks = racks.filter(|sketch| sketch.epoch() == epoch && !sketch.is_empty());
    let all = current.clone().copied().chain(racks);
    let mut bits = all.map(|sketch| sketch.threshold_bits()).max().unwrap_or(0);
    let halved = |sketch: &rackferry_dedup_index::Sketch, bits: u8| {
        sketch.len() >> (bits - sketch.threshold_bits())
    };
    let count = |bits| -> usize { current.clone().map(|sketch| halved(sketch, bits)).sum() };
    while count(bits) > SAMPLES_MAX || count(bits) * problem.racks.len() > CELLS_MAX {
        bits += 1;
    }
    (epoch, bits)
}

fn samples(problem: &Problem, epoch: u32, bits: u8) -> Vec<Sample> {
    let mut sources: BTreeMap<&RackName, u32> = BTreeMap::new();
    let mut samples = Vec::new();
    for (vm, one) in problem.vms.iter().enumerate() {
        let next = sources.len() as u32;
        let source = *sources.entry(&one.source).or_insert(next);
        let content = one.content.iter().filter(|content| content.sketch.epoch() == epoch);
        for (token, bytes) in content.flat_map(|content| content.sketch.samples()) {
            if !token.is_sampled(bits) {
                break;
            }
            samples.push(Sample { source, token: token.get(), vm: vm as u32, bytes });
        }
    }
    samples
}

/// Racks that have a content of the samples, ascending. Racks may have thousands of VMs, most
/// contents of which are not asked for.
fn served(problem: &Problem, asked: &[Sample], epoch: u32, bits: u8) -> HashMap<u64, Vec<u32>> {
    let mut served: HashMap<u64, Vec<u32>> = HashMap::new();
    if problem.racks.iter().all(|rack| rack.served.is_empty()) {
        return served;
    }
    let asked: HashSet<u64> = asked.iter().map(|sample| sample.token).collect();
    for (number, rack) in problem.racks.iter().enumerate() {
        let sketches = rack.served.iter().map(|held| &held.sketch);
        for sketch in sketches.filter(|sketch| sketch.epoch() == epoch) {
            let sampled = sketch.samples().take_while(|(token, _)| token.is_sampled(bits));
            for (token, _) in sampled.filter(|(token, _)| asked.contains(&token.get())) {
                let racks = served.entry(token.get()).or_default();
                if racks.last() != Some(&(number as u32)) {
                    racks.push(number as u32);
                }
            }
        }
    }
    served
}
