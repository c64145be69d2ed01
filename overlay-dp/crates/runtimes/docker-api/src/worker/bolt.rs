//! Looks up keys in a bbolt database while its owner writes to it.
//!
//! The libraries for this format take the file's lock, which dockerd never releases. None is needed: a transaction only
//! writes to free pages, and commits by replacing the older of two meta pages. So what was read between two commits is
//! consistent.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, bail, ensure};

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
/// The length of a page's header, of an element, and of a bucket's header.
const HEADER: usize = 16;
/// The offsets in a page's header.
const PAGE_FLAGS: usize = 8;
const PAGE_COUNT: usize = 10;
const PAGE_OVERFLOW: usize = 12;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
/// The offsets in a meta page, and its length.
const META_MAGIC: usize = 16;
const META_VERSION: usize = 20;
const META_PAGE_SIZE: usize = 24;
const META_ROOT: usize = 32;
const META_TRANSACTION: usize = 64;
const META_LEN: usize = 80;
/// The limits beyond which a tree is damaged. Swarm's records have at most a few megabytes.
const MAX_DEPTH: usize = 32;
const MAX_PAGE_LEN: u64 = 64 << 20;
/// How often a read starts over after a commit.
const ATTEMPTS: usize = 16;

/// The database as of one transaction.
pub struct Snapshot<'a> {
    file: &'a File,
    page_size: u64,
}

/// Calls `read` with the root bucket, until no commit has come in between.
pub fn view<T>(file: &File, read: impl Fn(&Snapshot<'_>, &[u8]) -> Result<T>) -> Result<T> {
    for _ in 0..ATTEMPTS {
        let meta = latest_meta(file)?;
        let page_size = u32::from_ne_bytes(field(&meta, META_PAGE_SIZE)?).into();
        let result = read(&Snapshot { file, page_size }, &meta[META_ROOT..][..HEADER]);
        if latest_meta(file)? == meta {
            return result;
        }
    }
    bail!("it changes too often")
}

impl Snapshot<'_> {
    /// The value of a key in a bucket. The value of a nested bucket can be passed in again.
    pub fn get(&self, bucket: &[u8], key: &str) -> Result<Option<Vec<u8>>> {
        let mut page = match u64::from_ne_bytes(field(bucket, 0)?) {
            // A small bucket is stored within its parent.
            0 => bucket.get(HEADER..).unwrap_or_default().to_vec(),
            root => self.page(root)?,
        };
        for _ in 0..MAX_DEPTH {
            match u16::from_ne_bytes(field(&page, PAGE_FLAGS)?) {
                BRANCH => page = self.page(child_for(&page, key.as_bytes())?)?,
                LEAF => return value_of(&page, key.as_bytes()),
                other => bail!("a page has the unknown type {other}"),
            }
        }
        bail!("its pages form a loop")
    }

    fn page(&self, id: u64) -> Result<Vec<u8>> {
        let (offset, mut header) = (id.saturating_mul(self.page_size), [0; HEADER]);
        self.file.read_exact_at(&mut header, offset)?;
        let overflow = u32::from_ne_bytes(field(&header, PAGE_OVERFLOW)?);
        let length = (u64::from(overflow) + 1) * self.page_size;
        ensure!(length <= MAX_PAGE_LEN, "a page is too large");
        let mut page = vec![0; length as usize];
        self.file.read_exact_at(&mut page, offset)?;
        Ok(page)
    }
}

fn latest_meta(file: &File) -> Result<[u8; META_LEN]> {
    let read = |offset: u32| {
        let mut meta = [0; META_LEN];
        file.read_exact_at(&mut meta, offset.into())?;
        ensure!(
            field(&meta, META_MAGIC)? == MAGIC.to_ne_bytes()
                && field(&meta, META_VERSION)? == VERSION.to_ne_bytes(),
            "it has an unknown format"
        );
        Ok((u64::from_ne_bytes(field(&meta, META_TRANSACTION)?), meta))
    };
    let first = read(0)?;
    let second = read(u32::from_ne_bytes(field(&first.1, META_PAGE_SIZE)?))?;
    Ok(first.max(second).1)
}

/// The child of a branch that has a key. An element has its key's offset and length, and the child's id.
fn child_for(page: &[u8], key: &[u8]) -> Result<u64> {
    let mut child = None;
    for element in elements(page)? {
        if child.is_some() && slice(element, word(element, 0)?, word(element, 1)?)? > key {
            break;
        }
        child = Some(u64::from_ne_bytes(field(element, HEADER / 2)?));
    }
    child.context("a branch is empty")
}

/// The value of a key in a leaf. An element has flags, its key's offset and length, and its value's length.
fn value_of(page: &[u8], key: &[u8]) -> Result<Option<Vec<u8>>> {
    for element in elements(page)? {
        let (offset, length) = (word(element, 1)?, word(element, 2)?);
        if slice(element, offset, length)? == key {
            return Ok(Some(
                slice(element, offset + length, word(element, 3)?)?.to_vec(),
            ));
        }
    }
    Ok(None)
}

/// Each element with the rest of its page, because offsets count from the element.
fn elements(page: &[u8]) -> Result<impl Iterator<Item = &[u8]>> {
    let count = usize::from(u16::from_ne_bytes(field(page, PAGE_COUNT)?));
    Ok((1..=count).map(|index| page.get(index * HEADER..).unwrap_or_default()))
}

fn word(element: &[u8], index: usize) -> Result<usize> {
    Ok(u32::from_ne_bytes(field(element, 4 * index)?) as usize)
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Result<[u8; N]> {
    Ok(slice(bytes, offset, N)?.try_into()?)
}

fn slice(bytes: &[u8], offset: usize, length: usize) -> Result<&[u8]> {
    let rest = bytes.get(offset..).and_then(|rest| rest.get(..length));
    rest.context("a page is damaged")
}
