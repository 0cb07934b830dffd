//! Resources of this host.

use procfs::{Current, Meminfo};

use std::fs;
use std::path::{Path, PathBuf};

/// The kernel's folder of NUMA nodes.
const NODES: &str = "/sys/devices/system/node";

/// Names of the CPU's features, as the kernel has them.
pub fn cpu_features() -> Vec<String> {
    features(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
}

fn features(cpuinfo: &str) -> Vec<String> {
    let line = cpuinfo.lines().find_map(|line| line.strip_prefix("flags")?.split_once(':'));
    let mut all: Vec<String> =
        line.map_or("", |(_, flags)| flags).split_whitespace().map(Into::into).collect();
    all.sort_unstable();
    all
}

/// Whether there is such a NUMA node.
pub fn has_node(node: u16) -> bool {
    Path::new(NODES).join(format!("node{node}")).exists()
}

/// Free huge pages of a size, by NUMA node.
pub fn free_huge_pages(page_bytes: u64) -> Vec<(String, u64)> {
    free_huge_pages_in(Path::new(NODES), page_bytes)
}

/// Bytes of the huge pages that this host gives unless a size is named.
pub fn usual_huge_page() -> u64 {
    Meminfo::current().ok().and_then(|memory| memory.hugepagesize).unwrap_or(2 << 20)
}

fn free_huge_pages_in(nodes: &Path, page_bytes: u64) -> Vec<(String, u64)> {
    let Ok(entries) = fs::read_dir(nodes) else { return Vec::new() };
    let file = format!("hugepages/hugepages-{}kB/free_hugepages", page_bytes >> 10);
    let free = |node: PathBuf| {
        let name = node.file_name()?.to_str()?.strip_prefix("node")?.to_owned();
        Some((name, fs::read_to_string(node.join(&file)).ok()?.trim().parse().ok()?))
    };
    let mut all: Vec<(String, u64)> =
        entries.flatten().filter_map(|entry| free(entry.path())).collect();
    all.sort();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_those_of_the_first_cpu() {
        let text =
            "processor\t: 0\nflags\t\t: sse2 aes avx\nbugs\t: none\nprocessor\t: 1\nflags\t: x\n";
        assert_eq!(features(text), ["aes", "avx", "sse2"]);
        assert!(features("").is_empty());
    }

    #[test]
    fn huge_pages_are_counted_by_node() {
        let folder = tempfile::tempdir().unwrap();
        for (node, free) in [("node0", "3\n"), ("node1", "0\n")] {
            let pages = folder.path().join(node).join("hugepages/hugepages-2048kB");
            fs::create_dir_all(&pages).unwrap();
            fs::write(pages.join("free_hugepages"), free).unwrap();
        }
        fs::create_dir(folder.path().join("power")).unwrap();
        let found = free_huge_pages_in(folder.path(), 2 << 20);
        assert_eq!(found, [("0".to_owned(), 3), ("1".to_owned(), 0)]);
        assert!(free_huge_pages_in(folder.path(), 1 << 30).is_empty());
    }
}
