//! Storage for small data that rarely changes.

use std::fs;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A JSON file that is replaced atomically, so that it is valid whenever the agent is killed.
#[derive(Clone)]
pub struct JsonFile<T> {
    path: PathBuf,
    content: PhantomData<fn(&T) -> T>,
}

impl<T: Default + DeserializeOwned + Serialize> JsonFile<T> {
    /// The file `name` in `dir`. Creates `dir` if necessary.
    ///
    /// # Errors
    /// Returns an error if `dir` can't be created.
    pub fn new(dir: &Path, name: &str) -> Result<JsonFile<T>> {
        fs::create_dir_all(dir).with_context(|| format!("can't make {}", dir.display()))?;
        Ok(JsonFile {
            path: dir.join(name),
            content: PhantomData,
        })
    }

    /// Reads the file. Returns the default value if there is none.
    ///
    /// # Errors
    /// Returns an error if the file exists but can't be read or parsed.
    pub fn load(&self) -> Result<T> {
        let text = match fs::read(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(T::default());
            }
            Err(error) => {
                return Err(error).with_context(|| format!("can't read {}", self.path.display()));
            }
        };
        serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is damaged: restore it, or run 'overlay-dp detach --force' to start over",
                self.path.display()
            )
        })
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// Returns an error if the new file can't be written. The old one stays then.
    pub fn save(&self, content: &T) -> Result<()> {
        let text = serde_json::to_vec_pretty(content)?;
        crate::replace_file(&self.path, &text)
            .with_context(|| format!("can't write {}", self.path.display()))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_empty_and_a_damaged_one_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = JsonFile::<Vec<u32>>::new(dir.path(), "numbers.json").unwrap();
        assert!(file.load().unwrap().is_empty());
        file.save(&vec![1, 2]).unwrap();
        assert_eq!(file.load().unwrap(), [1, 2]);
        let text = fs::read(&file.path).unwrap();
        fs::write(&file.path, &text[..text.len() - 2]).unwrap();
        assert!(format!("{:#}", file.load().unwrap_err()).contains("detach --force"));
    }
}
