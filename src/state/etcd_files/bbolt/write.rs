//! Writes bbolt files. It builds each tree from the leaves up, and keeps only one page per level in memory.

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::{BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, META, VERSION, checksum};

/// The page size that etcd uses on most machines.
const PAGE_BYTES: usize = 4096;
/// A leaf keeps growing while its unused space exceeds its content size divided by this number.
const MAX_UNUSED_DIVISOR: usize = 16;
/// The number of meta pages at the start of a file.
const META_PAGES: u64 = 2;
/// The freelist page number that means that no freelist is stored. The written files have no free pages.
const NO_FREELIST: u64 = u64::MAX;

/// The contents of the meta pages: the root page and the page count. They are only known once all other pages are
/// written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The total size of the meta pages.
    pub(crate) const ENCODED_BYTES: usize = META_PAGES as usize * PAGE_BYTES;

    /// Returns the size of the whole file.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Encodes both meta pages.
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::ENCODED_BYTES);
        for number in 0..META_PAGES {
            put_header(&mut out, (number, META), 0, 1);
            let begin = out.len();
            out.put_u32_le(MAGIC);
            out.put_u32_le(VERSION);
            out.put_u32_le(PAGE_BYTES as u32);
            out.put_u32_le(0);
            // The root bucket: its root page and its sequence number.
            out.put_u64_le(self.root);
            out.put_u64_le(0);
            out.put_u64_le(NO_FREELIST);
            out.put_u64_le(self.pages);
            // The transaction ID. bbolt uses the meta page with the higher ID.
            out.put_u64_le(META_PAGES - number);
            let meta_checksum = checksum(&out[begin..]);
            out.put_u64_le(meta_checksum);
            out.resize(out.len().next_multiple_of(PAGE_BYTES), 0);
        }
        out
    }
}

fn put_header(out: &mut Vec<u8>, (number, kind): (u64, u16), elements: usize, pages: u64) {
    out.put_u64_le(number);
    out.put_u16_le(kind);
    out.put_u16_le(u16::try_from(elements).expect("a page has few elements"));
    out.put_u32_le(u32::try_from(pages - 1).expect("a value is below 4 GiB"));
}

/// Nearly all keys are revisions of 17 or 18 bytes, which need no allocation.
type Key = SmallVec<u8, 24>;

struct Element {
    key: Key,
    value: Value,
}

enum Value {
    Bytes(Bytes),
    /// This many zero bytes, in place of a value of which only the length matters.
    Placeholder(usize),
    /// The number of a bucket's root page.
    Bucket(u64),
    /// The number of a child page, in a branch page.
    Child(u64),
}

impl Element {
    fn bytes(&self) -> usize {
        let value = match &self.value {
            Value::Bytes(bytes) => bytes.len(),
            Value::Placeholder(bytes) => *bytes,
            Value::Bucket(_) => 16,
            Value::Child(_) => 0,
        };
        ELEMENT_BYTES + self.key.len() + value
    }
}

/// A leaf or branch page, including its overflow pages.
pub struct Page {
    kind: u16,
    elements: Vec<Element>,
    bytes: usize,
}

impl Page {
    fn new(kind: u16) -> Self {
        Self { kind, elements: Vec::new(), bytes: HEADER_BYTES }
    }

    fn can_hold(&self, element: &Element) -> bool {
        let unused = self.bytes.next_multiple_of(PAGE_BYTES) - self.bytes;
        element.bytes() <= unused
            || match self.kind {
                // etcd counts the file size against its quota. To waste little space, a leaf grows by overflow pages
                // until the last one is nearly full. bbolt splits the leaf when it next changes.
                LEAF => unused > self.bytes / MAX_UNUSED_DIVISOR,
                // A branch page takes at least three children, because once full, it gives its last child to the next
                // page and must keep two.
                _ => self.elements.len() < 3,
            }
    }

    fn push(&mut self, element: Element) {
        self.bytes += element.bytes();
        self.elements.push(element);
    }

    /// Starts the page that follows this full page. A branch moves its last child to the new page, so that the new page
    /// never ends up with a single child: bbolt panics when such a child shrinks.
    fn split(&mut self) -> Self {
        let mut next = Self::new(self.kind);
        next.elements.reserve(self.elements.len());
        if self.kind == BRANCH
            && let Some(last) = self.elements.pop()
        {
            self.bytes -= last.bytes();
            next.push(last);
        }
        next
    }

    fn pages(&self) -> u64 {
        self.bytes.div_ceil(PAGE_BYTES) as u64
    }

    pub fn encode(&self, number: u64) -> Vec<u8> {
        let bytes = self.bytes.next_multiple_of(PAGE_BYTES);
        let mut out = Vec::with_capacity(bytes);
        put_header(&mut out, (number, self.kind), self.elements.len(), self.pages());
        let number = |number: usize| u32::try_from(number).expect("a value is below 4 GiB");
        // Each element stores the offset of its key, relative to the element's own start.
        let mut distance = self.elements.len() * ELEMENT_BYTES;
        for element in &self.elements {
            let (key, bytes) = (element.key.len(), element.bytes() - ELEMENT_BYTES);
            if let Value::Child(page) = element.value {
                out.put_u32_le(number(distance));
                out.put_u32_le(number(key));
                out.put_u64_le(page);
            } else {
                out.put_u32_le(if matches!(element.value, Value::Bucket(_)) { BUCKET } else { 0 });
                out.put_u32_le(number(distance));
                out.put_u32_le(number(key));
                out.put_u32_le(number(bytes - key));
            }
            distance = distance + bytes - ELEMENT_BYTES;
        }
        for element in &self.elements {
            out.put_slice(&element.key);
            match &element.value {
                Value::Bytes(bytes) => out.put_slice(bytes),
                Value::Placeholder(bytes) => out.put_bytes(0, *bytes),
                Value::Bucket(root) => {
                    out.put_u64_le(*root);
                    out.put_u64_le(0);
                }
                Value::Child(_) => {}
            }
        }
        out.resize(bytes, 0);
        out
    }
}

/// Assigns consecutive numbers to the pages that follow the meta pages, and passes each page to a callback.
pub struct PageWriter<'a, E> {
    next: u64,
    emit: &'a mut dyn FnMut(u64, &Page) -> Result<(), E>,
}

impl<'a, E> PageWriter<'a, E> {
    /// Creates a writer that calls `emit` with each page and its number, in file order.
    pub fn new(emit: &'a mut dyn FnMut(u64, &Page) -> Result<(), E>) -> Self {
        Self { next: META_PAGES, emit }
    }

    fn write(&mut self, page: &Page) -> Result<u64, E> {
        let number = self.next;
        self.next += page.pages();
        (self.emit)(number, page)?;
        Ok(number)
    }

    /// Writes the root bucket, given the name and root page of each bucket. This completes the file, except for the
    /// meta pages.
    ///
    /// # Errors
    /// An error from the `emit` callback.
    pub fn finish(mut self, buckets: &[(&'static str, u64)]) -> Result<Layout, E> {
        let mut tree = BucketWriter::default();
        for (name, root) in buckets {
            let element = Element { key: name.as_bytes().into(), value: Value::Bucket(*root) };
            tree.push(0, element, &mut self)?;
        }
        let root = tree.finish(&mut self)?;
        Ok(Layout { root, pages: self.next })
    }
}

/// Builds the tree of one bucket. It holds the pages that are still being filled: one leaf, and the branches above it.
pub struct BucketWriter {
    levels: Vec<Page>,
}

impl Default for BucketWriter {
    fn default() -> Self {
        Self { levels: vec![Page::new(LEAF)] }
    }
}

impl BucketWriter {
    /// Adds a key-value pair. Keys must be added in ascending order.
    ///
    /// # Errors
    /// An error from the callback of `writer`.
    pub fn add<E>(&mut self, key: &[u8], value: Bytes, writer: &mut PageWriter<'_, E>) -> Result<(), E> {
        self.push(0, Element { key: key.into(), value: Value::Bytes(value) }, writer)
    }

    /// Adds a key with a value of `bytes` zeros. The file gets the same layout as with any other value of that length.
    ///
    /// # Errors
    /// An error from the callback of `writer`.
    pub fn add_placeholder<E>(
        &mut self,
        key: &[u8],
        bytes: usize,
        writer: &mut PageWriter<'_, E>,
    ) -> Result<(), E> {
        self.push(0, Element { key: key.into(), value: Value::Placeholder(bytes) }, writer)
    }

    fn push<E>(&mut self, level: usize, element: Element, writer: &mut PageWriter<'_, E>) -> Result<(), E> {
        if level == self.levels.len() {
            self.levels.push(Page::new(BRANCH));
        }
        if !self.levels[level].can_hold(&element) {
            let next = self.levels[level].split();
            self.finish_page(level, next, writer)?;
        }
        self.levels[level].push(element);
        Ok(())
    }

    /// Writes the current page at `level`, adds it to its parent branch, and continues the level with `next`.
    fn finish_page<E>(&mut self, level: usize, next: Page, writer: &mut PageWriter<'_, E>) -> Result<(), E> {
        let page = std::mem::replace(&mut self.levels[level], next);
        let number = writer.write(&page)?;
        let key = page.elements.into_iter().next().map(|first| first.key).unwrap_or_default();
        self.push(level + 1, Element { key, value: Value::Child(number) }, writer)
    }

    /// Writes the remaining pages, and returns the number of the root page.
    ///
    /// # Errors
    /// An error from the callback of `writer`.
    pub fn finish<E>(mut self, writer: &mut PageWriter<'_, E>) -> Result<u64, E> {
        for level in 0.. {
            if level + 1 == self.levels.len()
                && let [Element { value: Value::Child(root), .. }] = self.levels[level].elements.as_slice()
            {
                return Ok(*root);
            }
            let next = Page::new(self.levels[level].kind);
            self.finish_page(level, next, writer)?;
        }
        unreachable!("a level has fewer pages than the one below")
    }
}
