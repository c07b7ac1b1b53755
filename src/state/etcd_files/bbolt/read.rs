//! Reads bbolt files. For any input, it returns key-value pairs or an error, and never panics. It keeps only one page
//! per tree level in memory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, Bytes};

use super::super::Error;
use super::{BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, META_BYTES, VERSION, checksum};

/// The page sizes to try if the first meta page is corrupt, as powers of two. bbolt tries the same sizes.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 10..=16;
/// The maximum depth of a tree. No valid tree is deeper, because every branch page has at least two elements.
const MAX_DEPTH: usize = 64;
/// Archive formats in which users may have stored a snapshot, so that the error message can say how to unpack it. Each
/// has the format's name, the command that unpacks it, and the offset and bytes of its signature.
const ARCHIVES: [(&str, &str, usize, &[u8]); 6] = [
    ("gzip", "gunzip", 0, b"\x1f\x8b"),
    ("zip", "unzip", 0, b"PK\x03\x04"),
    ("xz", "unxz", 0, b"\xfd7zXZ"),
    ("zstd", "unzstd", 0, b"\x28\xb5\x2f\xfd"),
    ("bzip2", "bunzip2", 0, b"BZh"),
    ("tar", "tar -xf", 257, b"ustar"),
];

/// A bbolt file that is open for reading.
pub struct File {
    path: String,
    file: fs::File,
    meta: Meta,
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// The root page of a bucket's tree.
#[derive(Clone, Debug)]
pub enum BucketRoot {
    Page(u64),
    /// The page of a small bucket, which bbolt stores inline in the bucket's value.
    Inline(Bytes),
}

struct Page {
    bytes: Bytes,
    elements: usize,
    is_leaf: bool,
    next: usize,
}

enum Element {
    Child(u64),
    Pair { key: Bytes, value: Bytes, is_bucket: bool },
}

impl File {
    /// # Errors
    /// `Io`; `Damaged` if the file is truncated or is not a bbolt file.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let name = path.display().to_string();
        let io_error = |source| Error::Io { path: name.clone(), source };
        let damaged = |detail: &str| Error::Damaged { path: name.clone(), detail: detail.to_owned() };
        match fs::metadata(path).map_err(io_error)? {
            found if found.is_dir() => {
                return Err(damaged("it is a directory; specify the snapshot file itself"));
            }
            found if !found.is_file() => {
                return Err(damaged("it is a pipe or a device; save it to a file first"));
            }
            _ => {}
        }
        Self::from_open_file(fs::File::open(path).map_err(io_error)?, name)
    }

    /// Reads a file that may no longer have a path. `name` identifies it in errors.
    pub(crate) fn from_open_file(file: fs::File, name: String) -> Result<Self, Error> {
        let io_error = |source| Error::Io { path: name.clone(), source };
        let damaged = |detail: &str| Error::Damaged { path: name.clone(), detail: detail.to_owned() };
        let bytes = file.metadata().map_err(io_error)?.len();
        let Some(meta) = newest_meta(&file).map_err(io_error)? else {
            return Err(damaged(&explain_missing_header(&file).map_err(io_error)?));
        };
        if meta.pages.checked_mul(meta.page_bytes).is_none_or(|all| all > bytes) {
            return Err(damaged("the file is truncated"));
        }
        Ok(Self { path: name, file, meta })
    }

    /// Returns the database size according to the meta page. Any bytes beyond it are not part of the database.
    pub fn bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    pub fn damaged(&self, detail: impl Into<String>) -> Error {
        Error::Damaged { path: self.path.clone(), detail: detail.into() }
    }

    /// Returns all top-level buckets, keyed by name.
    ///
    /// # Errors
    /// `Io`, `Damaged`.
    pub fn buckets(&self) -> Result<BTreeMap<Bytes, BucketRoot>, Error> {
        let mut buckets = BTreeMap::new();
        self.walk(&BucketRoot::Page(self.meta.root), &mut |name, mut value, is_bucket| {
            if !is_bucket || value.len() < 16 {
                return Err(self.damaged("its root has an entry that is not a bucket"));
            }
            let root = value.get_u64_le();
            value.advance(8);
            buckets.insert(name, if root == 0 { BucketRoot::Inline(value) } else { BucketRoot::Page(root) });
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Passes every key-value pair of a bucket to `visitor`, in key order.
    ///
    /// # Errors
    /// `Io`, `Damaged`, or an error from `visitor`.
    pub fn visit(
        &self,
        bucket: &BucketRoot,
        visitor: &mut dyn FnMut(Bytes, Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.walk(bucket, &mut |key, value, _| visitor(key, value))
    }

    /// Returns the last key of a bucket, or `None` if the bucket is empty.
    ///
    /// # Errors
    /// `Io`, `Damaged`.
    pub fn last_key(&self, bucket: &BucketRoot) -> Result<Option<Bytes>, Error> {
        let mut page = self.root_page(bucket)?;
        for _ in 0..MAX_DEPTH {
            let Some(last) = page.elements.checked_sub(1) else { return Ok(None) };
            match page.element(last).ok_or_else(|| self.damaged("a page is too short for its elements"))? {
                Element::Child(number) => page = self.page(number)?,
                Element::Pair { key, .. } => return Ok(Some(key)),
            }
        }
        Err(self.damaged("a tree is too deep"))
    }

    fn walk(
        &self,
        tree: &BucketRoot,
        visitor: &mut dyn FnMut(Bytes, Bytes, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut levels = vec![self.root_page(tree)?];
        // Bound the work on a corrupt file. A valid tree refers to each page only once, so its pages cannot total more
        // than the file size.
        let mut bytes_left = self.bytes();
        let mut last: Option<Bytes> = None;
        while let Some(page) = levels.last_mut() {
            if page.next == page.elements {
                levels.pop();
                continue;
            }
            page.next += 1;
            let element = page.element(page.next - 1);
            match element.ok_or_else(|| self.damaged("a page is too short for its elements"))? {
                Element::Child(number) if levels.len() < MAX_DEPTH => {
                    let page = self.page(number)?;
                    let left = bytes_left.checked_sub(page.bytes.len() as u64);
                    bytes_left = left.ok_or_else(|| self.damaged("a tree has a page twice"))?;
                    levels.push(page);
                }
                Element::Child(_) => return Err(self.damaged("a tree is too deep")),
                Element::Pair { key, value, is_bucket } => {
                    // Checking the key order also detects a page that is referenced twice.
                    if last.is_some_and(|last| last >= key) {
                        return Err(self.damaged("its keys are not sorted"));
                    }
                    last = Some(key.clone());
                    visitor(key, value, is_bucket)?;
                }
            }
        }
        Ok(())
    }

    fn root_page(&self, tree: &BucketRoot) -> Result<Page, Error> {
        match tree {
            BucketRoot::Page(number) => self.page(*number),
            BucketRoot::Inline(bytes) => self.parse_page(bytes.clone()),
        }
    }

    fn page(&self, number: u64) -> Result<Page, Error> {
        let Meta { page_bytes, pages, .. } = self.meta;
        let read = |pages: u64| {
            let mut bytes = vec![0; usize::try_from(pages * page_bytes).unwrap_or(usize::MAX)];
            let read = self.file.read_exact_at(&mut bytes, number * page_bytes);
            read.map(|()| bytes).map_err(|source| Error::Io { path: self.path.clone(), source })
        };
        if number >= pages {
            return Err(self.damaged("a page number is too high"));
        }
        let first = read(1)?;
        let mut header = &first[..HEADER_BYTES];
        let (id, overflow) = (header.get_u64_le(), u64::from((&first[12..]).get_u32_le()));
        if id != number || overflow >= pages - number {
            return Err(self.damaged(format!("page {number} has an invalid header")));
        }
        self.parse_page(if overflow == 0 { first } else { read(1 + overflow)? }.into())
    }

    fn parse_page(&self, bytes: Bytes) -> Result<Page, Error> {
        let header = bytes.get(8..HEADER_BYTES).ok_or_else(|| self.damaged("a bucket is truncated"))?;
        let (kind, elements) = ((&header[..2]).get_u16_le(), (&header[2..4]).get_u16_le());
        if kind != LEAF && kind != BRANCH {
            return Err(self.damaged("a tree has a page of the wrong type"));
        }
        Ok(Page { bytes, elements: usize::from(elements), is_leaf: kind == LEAF, next: 0 })
    }
}

impl Page {
    /// Decodes the element at index `number`. Returns `None` if it extends beyond the page.
    fn element(&self, number: usize) -> Option<Element> {
        let start = HEADER_BYTES + number * ELEMENT_BYTES;
        let mut element = self.bytes.get(start..start + ELEMENT_BYTES)?;
        let part = |from: usize, length: usize| {
            let end = from.checked_add(length).filter(|end| *end <= self.bytes.len())?;
            Some(self.bytes.slice(from..end))
        };
        if !self.is_leaf {
            element.advance(8);
            return Some(Element::Child(element.get_u64_le()));
        }
        let flags = element.get_u32_le();
        let [distance, key, value] = [(); 3].map(|()| element.get_u32_le() as usize);
        let key_at = start + distance;
        let is_bucket = flags & BUCKET != 0;
        Some(Element::Pair { key: part(key_at, key)?, value: part(key_at + key, value)?, is_bucket })
    }
}

/// Returns the size of a database, given the first bytes of its file. Returns `None` if they are not a valid bbolt meta
/// page.
pub(crate) fn database_bytes(start: &[u8]) -> Option<u64> {
    let meta = parse_meta(start.get(HEADER_BYTES..)?.first_chunk()?)?;
    meta.pages.checked_mul(meta.page_bytes)
}

fn explain_missing_header(file: &fs::File) -> io::Result<String> {
    let mut start = Vec::new();
    file.take(512).read_to_end(&mut start)?;
    let has =
        |offset: usize, signature: &[u8]| start.get(offset..).is_some_and(|rest| rest.starts_with(signature));
    Ok(match ARCHIVES.iter().find(|(_, _, offset, signature)| has(*offset, signature)) {
        Some((name, command, ..)) => format!("it is packed with {name}; unpack it first with {command}"),
        None if start.is_empty() => "the file is empty".to_owned(),
        None => "it has no valid bbolt header".to_owned(),
    })
}

/// Returns the valid meta page with the higher transaction ID, of the two at the start of the file.
fn newest_meta(file: &fs::File) -> io::Result<Option<Meta>> {
    let first = meta_at(file, 0)?;
    let offsets: Vec<u64> = match first {
        Some(Meta { page_bytes, .. }) => vec![page_bytes],
        None => PAGE_SIZES.map(|bits| 1 << bits).collect(),
    };
    let mut newest = first;
    for offset in offsets {
        let second = meta_at(file, offset)?.filter(|meta| meta.page_bytes == offset);
        newest = newest.into_iter().chain(second).max_by_key(|meta| meta.transaction);
    }
    Ok(newest)
}

fn meta_at(file: &fs::File, offset: u64) -> io::Result<Option<Meta>> {
    let mut bytes = [0; META_BYTES + 8];
    match file.read_exact_at(&mut bytes, offset + HEADER_BYTES as u64) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        read => read.map(|()| parse_meta(&bytes)),
    }
}

fn parse_meta(bytes: &[u8; META_BYTES + 8]) -> Option<Meta> {
    let mut meta = &bytes[..];
    let (magic, version, page_bytes) = (meta.get_u32_le(), meta.get_u32_le(), meta.get_u32_le());
    meta.advance(4);
    let root = meta.get_u64_le();
    // Skip the root bucket's sequence number and the freelist's page number.
    meta.advance(16);
    let (pages, transaction, stored_checksum) = (meta.get_u64_le(), meta.get_u64_le(), meta.get_u64_le());
    let is_valid = (magic, version) == (MAGIC, VERSION)
        && stored_checksum == checksum(&bytes[..META_BYTES])
        && page_bytes.is_power_of_two()
        && (512..=65536).contains(&page_bytes);
    is_valid.then_some(Meta { page_bytes: page_bytes.into(), root, pages, transaction })
}
