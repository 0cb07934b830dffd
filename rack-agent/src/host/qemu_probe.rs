//! Answers of this host's QEMU programs about themselves, cached until the program's file changes.

use std::collections::HashMap;
use std::hash::Hash;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::storage::{FileId, Storage};

/// A check waits this long for a QEMU's answer. Two of them, the storage's limit twice and
/// `PASSES_WITHIN` are less than a coordinator waits.
const PATIENCE: Duration = Duration::from_secs(10);
/// A QEMU is killed that says nothing for so long. A cold host takes seconds to load one.
const ANSWER: Duration = Duration::from_secs(60);
/// Answers of one kind that are remembered; a host has a few.
const ANSWERS: usize = 256;

/// A program that has not answered yet. It is asked on, so that a later check has the answer.
#[derive(Debug, thiserror::Error)]
#[error(
    "{program} has not answered within {waited:?}: this host is slow, or loads it for the first time"
)]
pub struct Late {
    program: String,
    waited: Duration,
}

/// A question and its last answer.
#[derive(Debug)]
struct Question<V> {
    /// Held while a QEMU is asked: a task that waits for the lock wants the same answer.
    asking: Arc<tokio::sync::Mutex<()>>,
    /// With the file of the program that gave the answer as the file was then.
    answer: Option<(FileId, Arc<V>)>,
}

impl<V> Default for Question<V> {
    fn default() -> Self {
        Self { asking: Arc::default(), answer: None }
    }
}

/// Answers by question. Questions do not wait for each other: a QEMU that hangs is late for itself
/// alone.
#[derive(Debug)]
pub struct Probes<K, V> {
    known: Arc<Mutex<HashMap<K, Question<V>>>>,
    patience: Duration,
}

impl<K, V> Default for Probes<K, V> {
    fn default() -> Self {
        Self { known: Arc::default(), patience: PATIENCE }
    }
}

impl<K, V> Probes<K, V>
where
    K: Clone + Eq + Hash + Send + Sync + 'static,
    V: Send + Sync + 'static,
{
    /// What a program says to a question; `ask` asks it. Cancel safe: the program is asked on, and
    /// the answer kept.
    pub async fn get(
        &self,
        storage: &Storage,
        binary: &Path,
        question: &K,
        ask: impl Future<Output = Result<V>> + Send + 'static,
    ) -> Result<Arc<V>> {
        let name = binary.display();
        let file = storage.identity(binary).await;
        let file = file.with_context(|| format!("cannot read {name}"))?;
        let answer = async {
            let asking = self.lock_of(question).lock_owned().await;
            if let Some((then, answer)) = self.answer(question)
                && then == file
            {
                return Ok(answer);
            }
            let silent = format!("{name} has not answered for {} s", ANSWER.as_secs());
            let all = self.known.clone();
            let question = question.clone();
            let asked = tokio::spawn(async move {
                let _asking = asking;
                let answer = Arc::new(timeout(ANSWER, ask).await.context(silent)??);
                all.lock().entry(question).or_default().answer = Some((file, answer.clone()));
                Ok(answer)
            });
            asked.await.context("the question was given up")?
        };
        let late = || Late { program: name.to_string(), waited: self.patience };
        timeout(self.patience, answer).await.unwrap_or_else(|_| Err(late().into()))
    }

    /// The last answer; none if there was none yet.
    pub fn last(&self, question: &K) -> Option<Arc<V>> {
        self.answer(question).map(|(_, answer)| answer)
    }

    fn answer(&self, question: &K) -> Option<(FileId, Arc<V>)> {
        self.known.lock().get(question)?.answer.clone()
    }

    fn lock_of(&self, question: &K) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = self.known.lock();
        if all.len() >= ANSWERS && !all.contains_key(question) {
            // Those that are being asked stay, or they would be asked twice at a time.
            all.retain(|_, one| Arc::strong_count(&one.asking) > 1);
        }
        all.entry(question.clone()).or_default().asking.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use tokio::sync::oneshot;

    use super::*;

    struct Asked {
        probes: Probes<&'static str, u32>,
        storage: Storage,
        file: tempfile::NamedTempFile,
    }

    impl Asked {
        fn new() -> Self {
            let file = tempfile::NamedTempFile::new().unwrap();
            Self { probes: Probes::default(), storage: Storage::default(), file }
        }

        async fn get(
            &self,
            answer: impl Future<Output = Result<u32>> + Send + 'static,
        ) -> Result<u32> {
            self.get_of("version", answer).await
        }

        async fn get_of(
            &self,
            question: &'static str,
            answer: impl Future<Output = Result<u32>> + Send + 'static,
        ) -> Result<u32> {
            let got = self.probes.get(&self.storage, self.file.path(), &question, answer).await;
            got.map(|answer| *answer)
        }
    }

    #[tokio::test]
    async fn a_program_is_asked_again_when_its_file_changes() {
        let asked = Asked::new();
        let written = |second| SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        asked.file.as_file().set_modified(written(1)).unwrap();
        assert_eq!(asked.get(async { Ok(7) }).await.unwrap(), 7);
        assert_eq!(asked.get(async { Ok(10) }).await.unwrap(), 7, "its file is the same");
        asked.file.as_file().set_modified(written(2)).unwrap();
        assert_eq!(asked.get(async { Ok(10) }).await.unwrap(), 10);
        assert_eq!(asked.probes.last(&"version").as_deref(), Some(&10));
    }

    #[tokio::test]
    async fn what_is_not_there_says_so() {
        let (told, storage) = (Probes::<(), ()>::default(), Storage::default());
        let asked = told.get(&storage, Path::new("/nowhere/qemu"), &(), async { Ok(()) });
        let error = asked.await.unwrap_err();
        assert!(error.to_string().contains("/nowhere/qemu"), "{error}");
    }

    /// A cold host: its QEMU takes longer to load than a check waits.
    #[tokio::test]
    async fn a_slow_program_is_asked_on_and_its_answer_is_there_for_the_next_check() {
        let mut asked = Asked::new();
        asked.probes.patience = Duration::from_millis(20);
        let (say, said) = oneshot::channel();
        let error = asked.get(async { Ok(said.await?) }).await.unwrap_err();
        assert!(error.is::<Late>(), "{error}");
        say.send(7).unwrap();
        asked.probes.patience = PATIENCE;
        let again = asked.get(async { anyhow::bail!("asked twice") }).await;
        assert_eq!(again.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_program_that_hangs_keeps_no_other_question_waiting() {
        let asked = Asked::new();
        let (begin, begun) = oneshot::channel();
        let hangs = asked.get_of("hangs", async {
            begin.send(()).unwrap();
            std::future::pending().await
        });
        let other = async {
            begun.await.unwrap();
            asked.get_of("other", async { Ok(7) }).await
        };
        tokio::select! {
            hangs = hangs => panic!("{hangs:?} came first"),
            other = other => assert_eq!(other.unwrap(), 7),
        }
    }

    #[test]
    fn questions_are_forgotten_before_they_are_too_many() {
        let told = Probes::<usize, ()>::default();
        let asked = told.lock_of(&0);
        (1..=ANSWERS).for_each(|question| drop(told.lock_of(&question)));
        assert!(told.known.lock().len() <= ANSWERS);
        assert!(Arc::ptr_eq(&told.lock_of(&0), &asked), "it is being asked");
    }
}
