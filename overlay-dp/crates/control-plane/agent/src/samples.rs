//! Gives tests the files that the releases have written, in `tests/released`.

use std::fs;
use std::path::{Path, PathBuf};

use overlay_storage::JsonFile;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

/// Loads the JSON file `name` from a directory such as `16816d0b/h1`. Panics if there is none.
pub fn load<T: Default + DeserializeOwned + Serialize>(dir: &str, name: &str) -> T {
    assert!(path(dir).join(name).is_file(), "{dir} has no {name}");
    JsonFile::new(&path(dir), name).unwrap().load().unwrap()
}

/// Copies the files of a directory, for code that writes to what it opens.
pub fn copy(dir: &str) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(path(dir)).unwrap().map(Result::unwrap) {
        if entry.path().is_file() {
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
    }
    copy
}

fn path(dir: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../../tests/released")
        .join(dir)
}
