//! Work on whole batches of pages, spread over idle cores.
//!
//! A session's task does one thing at a time: by itself it moves a VM no faster than one core
//! compresses.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::available_parallelism;

use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, spawn_blocking};

/// The cores that all sessions of a host share.
#[derive(Debug, Clone)]
pub struct Cores {
    free: Arc<Semaphore>,
}

impl Default for Cores {
    /// All that the process may run on, but one: the sessions' own tasks need it.
    fn default() -> Self {
        Self::sharing(available_parallelism().map_or(0, |cores| cores.get() - 1))
    }
}

impl Cores {
    /// So many, besides those that the sessions' own tasks run on.
    pub fn sharing(cores: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(cores)) }
    }

    /// How many would begin work at once.
    pub fn free(&self) -> usize {
        self.free.available_permits()
    }

    /// Begins `work` on another core; does it at once if none is free. Must be called inside a
    /// tokio runtime.
    pub fn begin<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Work<T> {
        match self.free.clone().try_acquire_owned() {
            Ok(core) => Work::Begun(spawn_blocking(move || {
                let done = work();
                drop(core);
                done
            })),
            Err(_) => Work::Done(work()),
        }
    }
}

/// Something that is done, or under way on another core.
#[derive(Debug)]
pub enum Work<T> {
    /// The result of work that is done.
    Done(T),
    /// Another core has it.
    Begun(JoinHandle<T>),
}

/// Work whose results are taken in the order in which it was begun.
#[derive(Debug)]
pub struct InOrder<T> {
    queue: VecDeque<Work<T>>,
}

impl<T> Default for InOrder<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new() }
    }
}

impl<T> InOrder<T> {
    /// Adds the newest.
    pub fn push(&mut self, work: Work<T>) {
        self.queue.push_back(work);
    }

    /// Pieces of work whose results have not been taken.
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// All results have been taken.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The oldest result has only to be taken.
    pub fn is_next_done(&self) -> bool {
        match self.queue.front() {
            Some(Work::Begun(begun)) => begun.is_finished(),
            next => next.is_some(),
        }
    }

    /// The oldest result, as soon as it is there; none if nothing is under way. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Option<T>> {
        if let Some(Work::Begun(begun)) = self.queue.front_mut() {
            let done = begun.await;
            self.queue.pop_front();
            return Ok(Some(done?));
        }
        match self.queue.pop_front() {
            Some(Work::Done(done)) => Ok(Some(done)),
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn results_come_in_order_though_later_work_ends_first() {
        let (cores, mut work) = (Cores::sharing(1), InOrder::default());
        let (let_end, may_end) = mpsc::channel::<()>();
        work.push(cores.begin(move || may_end.recv().map_or(0, |()| 1)));
        // The only core is taken: this is done here, and before.
        work.push(cores.begin(|| 2));
        assert!(!work.is_next_done());
        let_end.send(()).unwrap();
        assert_eq!(work.next().await.unwrap(), Some(1));
        assert!(work.is_next_done());
        assert_eq!(work.next().await.unwrap(), Some(2));
        assert_eq!(work.next().await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_panic_is_an_error_and_gives_the_core_back() {
        let (cores, mut work) = (Cores::sharing(1), InOrder::<()>::default());
        work.push(cores.begin(|| panic!("on purpose")));
        assert!(work.next().await.is_err());
        assert!(matches!(cores.begin(|| ()), Work::Begun(_)));
    }
}
