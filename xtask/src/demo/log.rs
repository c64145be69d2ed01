//! What the demo prints while it runs.

/// Prints the details that `--verbose` asks for.
#[derive(Clone, Copy)]
pub struct Log {
    /// Without this, nothing is printed.
    pub is_verbose: bool,
}

impl Log {
    /// Like [`show`].
    pub fn command(self, place: &str, command: &str) {
        if self.is_verbose {
            show(place, command);
        }
    }

    /// Prints a command's output, indented.
    pub fn output(self, text: &str) {
        if self.is_verbose {
            text.trim_end()
                .lines()
                .for_each(|line| println!("    {line}"));
        }
    }
}

/// Prints a command as a user would type it.
pub fn show(place: &str, command: &str) {
    println!("{place}# {command}");
}
