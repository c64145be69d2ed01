//! Commands with several names. As in Docker, one failure doesn't stop the others.

use anyhow::{Error, Result};
use serde::Serialize;

use super::{complain, print};

/// The results for all names.
#[derive(Debug)]
pub struct Batch<T> {
    /// Results of the successful ones, in the order of the names.
    pub done: Vec<T>,
    failed: Vec<Error>,
}

impl<T> Batch<T> {
    /// Calls `ask` for one name after the other.
    pub async fn of<N>(
        names: impl IntoIterator<Item = N>,
        ask: impl AsyncFn(N) -> Result<T>,
    ) -> Batch<T> {
        let (mut done, mut failed) = (Vec::new(), Vec::<Error>::new());
        for name in names {
            match ask(name).await {
                Ok(one) => done.push(one),
                Err(error) => failed.push(error),
            }
        }
        // Without an agent, all fail with the same error.
        failed.dedup_by_key(|error| format!("{error:#}"));
        Batch { done, failed }
    }
}

impl<T> Batch<Vec<T>> {
    /// Flattens results that are lists.
    pub fn concat(self) -> Batch<T> {
        Batch {
            done: self.done.into_iter().flatten().collect(),
            failed: self.failed,
        }
    }
}

impl<T: Serialize> Batch<T> {
    /// Prints what was done, then each error on a line of its own.
    ///
    /// # Errors
    /// Returns the last error, for the caller to print.
    pub fn print(self, json: bool, text: impl FnOnce(&[T]) -> String) -> Result<()> {
        self.print_with(json, |done| print(json, &done, || text(done)))
    }

    /// Same as [`Batch::print`], with a function that prints what was done.
    ///
    /// # Errors
    /// Same as [`Batch::print`].
    pub fn print_with(mut self, json: bool, print: impl FnOnce(&[T]) -> Result<()>) -> Result<()> {
        if json || !self.done.is_empty() || self.failed.is_empty() {
            print(&self.done)?;
        }
        let last = self.failed.pop();
        for error in &self.failed {
            complain(json, error);
        }
        last.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[tokio::test]
    async fn one_that_fails_keeps_none_from_being_done() {
        let ask = async |name: &str| match name.strip_prefix('-') {
            Some(why) => bail!("{why}"),
            None => Ok(vec![name.to_owned()]),
        };
        let each = Batch::of(["a", "-no", "b", "-never", "c"], ask).await;
        let each = each.concat();
        assert_eq!(each.done, ["a", "b", "c"]);
        let error = each.print(false, |done| done.join("\n")).unwrap_err();
        assert_eq!(error.to_string(), "never");

        let each = Batch::of(["-no agent", "-no agent"], ask).await.concat();
        assert_eq!(each.failed.len(), 1);
        let each = Batch::of(["a", "b"], ask).await.concat();
        assert!(each.print(true, |_| unreachable!()).is_ok());
    }
}
