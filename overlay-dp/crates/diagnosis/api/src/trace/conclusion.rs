//! Sums a trace up in one sentence.

use super::{Connection, NOTE, Step, StepKind, Trace};

/// The most paths that the sentence names.
const MAX_NAMED: usize = 3;

impl Trace {
    /// The steps, and the problems of all paths.
    pub fn all_steps(&self) -> impl Iterator<Item = &Step> {
        self.steps
            .iter()
            .chain(self.paths.iter().flat_map(|path| &path.problem))
    }

    /// Derives [`Trace::arrives`] and [`Trace::conclusion`] from the steps, the paths and the real connection.
    pub fn conclude(&mut self) {
        let passes = self.all_steps().all(|step| step.good);
        let is_explained = Step::worst(self.all_steps().filter(|step| step.at != NOTE)).is_some();
        (self.arrives, self.conclusion) = match &self.connection {
            Some(Connection::Failed {
                error,
                last_seen,
                refused,
            }) if !is_explained => (
                *refused,
                format!(
                    "The checks found nothing in its way, but a real connection fails, because {error}: {last_seen}."
                ),
            ),
            Some(Connection::Established) if self.steps.iter().any(|step| !step.good) => (
                passes,
                format!(
                    "{} A real connection has succeeded all the same.",
                    self.sentence()
                ),
            ),
            _ => (passes, self.sentence()),
        };
    }

    fn sentence(&self) -> String {
        let is_proven = self.connection == Some(Connection::Established);
        let Some(worst) = Step::worst(self.all_steps()) else {
            let is_complete = (is_proven
                || self.steps.iter().all(|step| step.unchecked.is_empty()))
                && self.paths.iter().all(|path| path.skipped.is_none());
            return if is_complete {
                "It arrives."
            } else {
                "Nothing that was checked stops it."
            }
            .to_owned();
        };
        // A wrong address explains why the packet finds no container, but not a later drop.
        let earlier = self
            .steps
            .iter()
            .find(|step| step.at == "name" && step.cause.is_some());
        let blamed = earlier
            .filter(|_| ["neighbour", "route", "host"].contains(&&*worst.at))
            .unwrap_or(worst);
        let last = self.steps.iter().rfind(|step| step.at != NOTE);
        let is_followed = is_proven || last.is_some_and(|last| last.unchecked.is_empty());
        let has_failed = matches!(self.connection, Some(Connection::Failed { .. }));
        let passes = if is_followed {
            "It arrives"
        } else {
            "Nothing that was checked stops it"
        };
        let (cause, remedy) = (
            blamed.explanation(),
            String::from_iter(blamed.advice.iter().map(|advice| format!(": {advice}"))),
        );
        match (worst.good, self.affected_paths(worst.good)) {
            (true, None) if has_failed && !is_followed => {
                format!("A real connection fails, because {cause}{remedy}.")
            }
            (true, None) => format!("{passes}, but {cause}{remedy}."),
            (true, Some(paths)) if worst.kind == Some(StepKind::NoListener) => format!(
                "{passes}, but connections {paths} are not accepted, because {cause}{remedy}. \
                 Redispatch, where it applies, gives them to another task."
            ),
            // A connection to another server than the intended one still succeeds.
            (true, Some(paths)) if worst.at == "name" || worst.at == NOTE => {
                format!("{passes}, but connections {paths} may fail, because {cause}{remedy}.")
            }
            (true, Some(paths)) => {
                format!("{passes}, but connections {paths} fail, because {cause}{remedy}.")
            }
            (false, _) if worst.at == "agent" => {
                format!("It can't be traced to its end, because {cause}{remedy}.")
            }
            (false, None) => format!("It does not arrive, because {cause}{remedy}."),
            (false, Some(paths)) => {
                format!("It does not arrive when it is sent {paths}, because {cause}{remedy}.")
            }
        }
    }

    /// Names the paths with a problem of this severity, unless all or none have one.
    fn affected_paths(&self, is_delivered: bool) -> Option<String> {
        let traced = self.paths.iter().filter(|path| path.skipped.is_none());
        let (affected, others): (Vec<_>, Vec<_>) = traced.partition(|path| {
            path.problem
                .as_ref()
                .is_some_and(|step| step.good == is_delivered)
        });
        let mut names = Vec::from_iter(
            affected
                .iter()
                .take(MAX_NAMED)
                .map(|path| path.name.clone()),
        );
        if affected.len() > MAX_NAMED {
            names.push(format!("on {} more paths", affected.len() - MAX_NAMED));
        }
        (!affected.is_empty() && !others.is_empty()).then(|| names.join(" or "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::Path;

    #[test]
    fn the_real_connection_has_the_last_word() {
        let fine = Step::new("host1", "socket", true, "listens");
        let failed = |refused| Connection::Failed {
            error: "E".to_owned(),
            last_seen: "L".to_owned(),
            refused,
        };
        let unexplained =
            "The checks found nothing in its way, but a real connection fails, because E: L.";
        for (step, connection, arrives, expected) in [
            (fine.clone(), failed(false), false, unexplained),
            (fine.clone(), failed(true), true, unexplained),
            (
                Step::new("host1", NOTE, true, "").cause("C"),
                failed(false),
                false,
                unexplained,
            ),
            (
                fine.clone().cause("C"),
                failed(false),
                true,
                "It arrives, but C.",
            ),
            (
                fine.clone().cause("C").unchecked("the rest"),
                failed(false),
                true,
                "A real connection fails, because C.",
            ),
            (
                fine.unchecked("the rest"),
                Connection::Established,
                true,
                "It arrives.",
            ),
            (
                Step::new("host1", "port", false, "").cause("C"),
                Connection::Established,
                false,
                "It does not arrive, because C. A real connection has succeeded all the same.",
            ),
        ] {
            let mut trace = Trace::new(String::new(), vec![step], Vec::new());
            trace.connection = Some(connection);
            trace.conclude();
            assert_eq!((trace.arrives, &*trace.conclusion), (arrives, expected));
        }
    }

    #[test]
    fn the_sentence_names_the_worst_problem_and_only_the_paths_that_differ() {
        let fine = Step::new("host1", "socket", true, "listens");
        let mut deaf = Step::new("host1", "socket", true, "")
            .cause("nothing listens")
            .advice("start it");
        deaf.kind = Some(StepKind::NoListener);
        let lost = Step::new("host2", "port", false, "it is down");
        let ambiguous = Step::new("host1", "name", true, "").cause("it has two owners");
        for (ends, arrives, expected) in [
            (
                [&fine, &ambiguous],
                true,
                "It arrives, but connections to b may fail, because it has two owners.",
            ),
            ([&fine, &fine], true, "It arrives."),
            (
                [&deaf, &deaf],
                true,
                "It arrives, but nothing listens: start it.",
            ),
            (
                [&fine, &deaf],
                true,
                "It arrives, but connections to b are not accepted, because nothing listens: start it. \
                 Redispatch, where it applies, gives them to another task.",
            ),
            (
                [&lost, &lost],
                false,
                "It does not arrive, because it is down (host2, port).",
            ),
            (
                [&deaf, &lost],
                false,
                "It does not arrive when it is sent to b, because it is down (host2, port).",
            ),
        ] {
            let paths = ["to a", "to b"].into_iter().zip(ends);
            let paths =
                paths.map(|(name, end)| Path::traced(name.to_owned(), std::slice::from_ref(end)));
            let trace = Trace::new(String::new(), vec![ends[0].clone()], paths.collect());
            assert_eq!((trace.arrives, &*trace.conclusion), (arrives, expected));
        }
        let skipped = vec![Path::skipped("to b".to_owned(), "too slow")];
        assert!(
            Trace::new(String::new(), vec![fine], skipped)
                .conclusion
                .starts_with("Nothing")
        );
    }
}
