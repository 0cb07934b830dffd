//! docs/install.md as its readers use it: the blocks of code below the bold words that say what
//! they are for.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};

const PAGE: &str = include_str!("../../../../docs/install.md");

/// What readers copy from the page.
#[derive(Debug)]
pub struct Page(Vec<Block>);

#[derive(Debug)]
struct Block {
    /// The bold words before it.
    title: &'static str,
    /// `sh` or `toml`.
    language: &'static str,
    text: String,
    used: Cell<bool>,
}

impl Page {
    /// Reads the page.
    pub fn read() -> Self {
        let (mut blocks, mut title): (Vec<Block>, _) = (Vec::new(), "");
        let mut lines = PAGE.lines().map(str::trim);
        while let Some(line) = lines.next() {
            if let Some(language) = line.strip_prefix("```") {
                let text = lines.by_ref().take_while(|line| *line != "```");
                let text = text.flat_map(|line| [line, "\n"]).collect();
                blocks.push(Block { title, language, text, used: Cell::new(false) });
            } else if let Some(bold) = line.split("**").nth(1) {
                title = bold;
            }
        }
        Self(blocks)
    }

    /// The block of a language below bold words.
    pub fn block(&self, title: &str, language: &str) -> Result<&str> {
        let mut found = self.0.iter().filter(|b| b.title == title && b.language == language);
        let block = found.next();
        let block =
            block.with_context(|| format!("docs/install.md has no {language} {title:?}"))?;
        ensure!(found.next().is_none(), "docs/install.md has {title:?} twice");
        block.used.set(true);
        Ok(&block.text)
    }

    /// Checks that every block has been used.
    pub fn check_used(&self) -> Result<()> {
        let left = self.0.iter().filter(|block| !block.used.get());
        let left: Vec<&str> = left.map(|block| block.title).collect();
        ensure!(left.is_empty(), "nobody has tried these steps of docs/install.md: {left:?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_of_the_page_is_found_by_its_title() {
        let page = Page::read();
        assert!(page.check_used().is_err());
        for block in &page.0 {
            assert_eq!(page.block(block.title, block.language).unwrap(), block.text);
        }
        page.check_used().unwrap();
        assert!(page.block("Start the agent", "sh").unwrap().ends_with("start rackferry-agent\n"));
        assert!(page.block("Start the agent", "toml").is_err());
    }
}
