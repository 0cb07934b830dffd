//! Checks that the agent seldom asks whether a VM is a domain (decision 85).

use std::fs;
use std::path::Path;

use anyhow::Result;

const AGENT: &str = "rack-agent/src";
const HOME: &str = "rack-agent/src/libvirt";
const QUESTIONS_MAX: usize = 9;
/// The spec's flag, the UUID that only domains have, and a downcast.
const QUESTIONS: [&str; 4] = [".is_domain", "if is_domain", "uuid.is_empty()", "dyn Any"];

pub fn breach(root: &Path) -> Result<Option<String>> {
    let mut found = Vec::new();
    search(&root.join(AGENT), &mut found)?;
    Ok((found.len() > QUESTIONS_MAX).then(|| {
        format!(
            "more than {QUESTIONS_MAX} lines outside {HOME} ask for a domain; give `Driver` or a \
             backend a method instead:\n    {}",
            found.join("\n    ")
        )
    }))
}

fn search(path: &Path, found: &mut Vec<String>) -> Result<()> {
    if path.ends_with(HOME) {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| search(&entry?.path(), found));
    }
    let lines = questions(&fs::read_to_string(path)?);
    found.extend(lines.iter().map(|line| format!("{}:{line}", path.display())));
    Ok(())
}

/// The numbers of the lines that ask, without comments and unit tests.
fn questions(source: &str) -> Vec<usize> {
    let lines = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code = lines.filter_map(|line| line.split("//").next());
    let asks = |line: &str| QUESTIONS.iter().any(|question| line.contains(question));
    code.zip(1..).filter(|(line, _)| asks(line)).map(|(_, number)| number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_product_code_counts() {
        let source = "a.is_domain()\n// a.is_domain()\nb as &dyn Any\nmod tests {\na.is_domain()";
        assert_eq!(questions(source), [1, 3]);
    }
}
