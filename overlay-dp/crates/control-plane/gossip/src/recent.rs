//! A queue that several streams read, each at its own pace.

use std::collections::VecDeque;

/// How many items are kept.
const KEPT: usize = 4096;

/// The latest items of a sequence. A reader that falls further behind has to start over.
pub(crate) struct Recent<T> {
    items: VecDeque<T>,
    end: u64,
}

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Recent {
            items: VecDeque::new(),
            end: 0,
        }
    }
}

impl<T> Recent<T> {
    pub fn push(&mut self, item: T) {
        if self.items.len() == KEPT {
            self.items.pop_front();
        }
        self.items.push_back(item);
        self.end += 1;
    }

    /// Makes all readers start over.
    pub fn reset(&mut self) {
        self.items.clear();
        self.end += 1;
    }

    /// The cursor of a reader that has read everything. Each item adds 1.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The items after a cursor. `None` if the reader has to start over.
    pub fn since(&self, cursor: u64) -> Option<impl Iterator<Item = &T>> {
        let behind = usize::try_from(self.end.checked_sub(cursor)?).ok()?;
        Some(self.items.range(self.items.len().checked_sub(behind)?..))
    }
}
