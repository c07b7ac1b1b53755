//! The writer. It builds every tree from the leaves up, with one page of each level in memory.

use bytes::{BufMut, Bytes};

use super::{BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, META, VERSION, checksum};

/// The page size of etcd on most machines.
const PAGE_BYTES: usize = 4096;
/// A leaf may leave this part of its size unused.
const MAX_UNUSED_DIVISOR: usize = 16;
/// A file begins with two meta pages.
const META_PAGES: u64 = 2;
/// The value for a file without a freelist. There are no free pages.
const NO_FREELIST: u64 = u64::MAX;

/// The contents of the meta pages. They are known after all other pages are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The size of the meta pages.
    pub(crate) const ENCODED_BYTES: usize = META_PAGES as usize * PAGE_BYTES;

    /// The size of the file.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// The encoded meta pages.
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::ENCODED_BYTES);
        for number in 0..META_PAGES {
            put_header(&mut out, (number, META), 0, 1);
            let begin = out.len();
            out.put_u32_le(MAGIC);
            out.put_u32_le(VERSION);
            out.put_u32_le(PAGE_BYTES as u32);
            out.put_u32_le(0);
            // Root page and sequence of the root bucket.
            out.put_u64_le(self.root);
            out.put_u64_le(0);
            out.put_u64_le(NO_FREELIST);
            out.put_u64_le(self.pages);
            // The number of the transaction. bbolt uses the meta page with the higher one.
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

struct Element {
    key: Bytes,
    value: Value,
}

enum Value {
    Bytes(Bytes),
    /// The root page of a bucket.
    Bucket(u64),
    /// A page of the level below.
    Child(u64),
}

impl Element {
    fn bytes(&self) -> usize {
        let value = match &self.value {
            Value::Bytes(bytes) => bytes.len(),
            Value::Bucket(_) => 16,
            Value::Child(_) => 0,
        };
        ELEMENT_BYTES + self.key.len() + value
    }
}

/// A page with its overflow pages.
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
                // etcd counts the file against its quota. So a leaf takes overflow pages until the last one is nearly
                // full. bbolt splits it at the next change.
                LEAF => unused > self.bytes / MAX_UNUSED_DIVISOR,
                // A full branch gives its last child to the next page, and both need two.
                _ => self.elements.len() < 3,
            }
    }

    fn push(&mut self, element: Element) {
        self.bytes += element.bytes();
        self.elements.push(element);
    }

    /// Begins the page after this full one. No branch may have a single child: bbolt panics when that child shrinks.
    fn split(&mut self) -> Self {
        let mut next = Self::new(self.kind);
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
        // Each element has the distance from its own start to its key.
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

/// Assigns numbers to the pages after the meta pages.
pub struct PageWriter<'a, E> {
    next: u64,
    emit: &'a mut dyn FnMut(u64, &Page) -> Result<(), E>,
}

impl<'a, E> PageWriter<'a, E> {
    /// `take` gets each page with its number, in the order of the file.
    pub fn new(emit: &'a mut dyn FnMut(u64, &Page) -> Result<(), E>) -> Self {
        Self { next: META_PAGES, emit }
    }

    fn write(&mut self, page: &Page) -> Result<u64, E> {
        let number = self.next;
        self.next += page.pages();
        (self.emit)(number, page)?;
        Ok(number)
    }

    /// Writes the root bucket from the names and the root pages of all buckets. This completes the file.
    ///
    /// # Errors
    /// Those of `take`.
    pub fn finish(mut self, buckets: &[(&'static str, u64)]) -> Result<Layout, E> {
        let mut tree = BucketWriter::default();
        for (name, root) in buckets {
            let element = Element { key: Bytes::from_static(name.as_bytes()), value: Value::Bucket(*root) };
            tree.push(0, element, &mut self)?;
        }
        let root = tree.finish(&mut self)?;
        Ok(Layout { root, pages: self.next })
    }
}

/// The pages of a bucket that are being filled: a leaf, and the branches above it.
pub struct BucketWriter {
    levels: Vec<Page>,
}

impl Default for BucketWriter {
    fn default() -> Self {
        Self { levels: vec![Page::new(LEAF)] }
    }
}

impl BucketWriter {
    /// Adds a pair. The keys must be sorted.
    ///
    /// # Errors
    /// The errors of the writer.
    pub fn add<E>(&mut self, key: Bytes, value: Bytes, writer: &mut PageWriter<'_, E>) -> Result<(), E> {
        self.push(0, Element { key, value: Value::Bytes(value) }, writer)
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

    /// Writes the page of a level, and adds it to the level above. `next` takes its place.
    fn finish_page<E>(&mut self, level: usize, next: Page, writer: &mut PageWriter<'_, E>) -> Result<(), E> {
        let page = std::mem::replace(&mut self.levels[level], next);
        let number = writer.write(&page)?;
        let key = page.elements.into_iter().next().map(|first| first.key).unwrap_or_default();
        self.push(level + 1, Element { key, value: Value::Child(number) }, writer)
    }

    /// Writes the remaining pages, and returns the number of the root page.
    ///
    /// # Errors
    /// The errors of the writer.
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
