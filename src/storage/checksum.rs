//! Adds and verifies the checksums of stored data. *Sealed* bytes start with the CRC32C (u32, little endian) of the
//! remaining bytes. Database rows, blocks, block summaries and large key-value pairs are stored in this form. WAL
//! records and the file `CURRENT` have their own checksum fields instead.

use bytes::{BufMut, Bytes};

use super::Error;

/// Length of the checksum at the start of sealed bytes.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// Returns the CRC32C of the concatenation of `parts`.
pub fn of(parts: &[&[u8]]) -> u32 {
    parts.iter().fold(0, |checksum, part| crc32c::crc32c_append(checksum, part))
}

/// Mixes the bits of a number as SplitMix64 does. If mixed numbers are added up, changes to two of them are unlikely to
/// cancel out.
pub(crate) fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Returns a copy of `bytes`, prefixed with their checksum.
pub(super) fn seal(bytes: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(CHECKSUM_BYTES + bytes.len());
    sealed.put_u32_le(of(&[bytes]));
    sealed.put_slice(bytes);
    sealed
}

/// Writes the checksum of the remaining bytes into the first `CHECKSUM_BYTES` of `reserved`.
pub(super) fn seal_in_place(reserved: &mut [u8]) {
    let checksum = of(&[&reserved[CHECKSUM_BYTES..]]);
    reserved[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Verifies the leading checksum, and returns a copy of the bytes after it. `name` describes the data in the error.
///
/// # Errors
/// `Damaged` if the checksum is wrong.
pub(super) fn check(sealed: &[u8], name: impl FnOnce() -> String) -> Result<Bytes, Error> {
    unseal(sealed).map(Bytes::copy_from_slice).ok_or_else(|| damaged(name()))
}

/// Verifies the leading checksum, and returns the bytes after it without copying them.
///
/// # Errors
/// See `check`.
pub(super) fn check_owned(sealed: Bytes, name: impl FnOnce() -> String) -> Result<Bytes, Error> {
    match unseal(&sealed) {
        Some(_) => Ok(sealed.slice(CHECKSUM_BYTES..)),
        None => Err(damaged(name())),
    }
}

fn unseal(sealed: &[u8]) -> Option<&[u8]> {
    let (checksum, bytes) = sealed.split_first_chunk::<CHECKSUM_BYTES>()?;
    (u32::from_le_bytes(*checksum) == of(&[bytes])).then_some(bytes)
}

fn damaged(location: String) -> Error {
    Error::Damaged { location, detail: "its checksum is wrong".to_owned() }
}

/// The precomputed effect on a CRC32C of appending a byte string. Applying it takes one multiplication, whatever the
/// string's length. `crc32c::crc32c_combine` computes the same result, but takes microseconds per call, and a
/// compaction needs millions of calls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChecksumSuffix {
    checksum: u32,
    /// The polynomial x^n, where n is the length of the appended bytes in bits.
    shift: u32,
}

impl ChecksumSuffix {
    /// Prepares a suffix of length `bytes` whose own CRC32C is `checksum`.
    pub fn new(checksum: u32, bytes: u64) -> Self {
        // The polynomials 1 and x^8. The highest bit is the coefficient of x^0.
        let (mut shift, mut power) = (1 << 31, 1 << 23);
        for bit in 0..u64::BITS - bytes.leading_zeros() {
            if bytes >> bit & 1 == 1 {
                shift = multiply(shift, power);
            }
            power = multiply(power, power);
        }
        Self { checksum, shift }
    }

    /// Returns the CRC32C of some data followed by this suffix. `before` is the CRC32C of that data alone.
    pub fn append_to(self, before: u32) -> u32 {
        multiply(before, self.shift) ^ self.checksum
    }
}

/// Multiplies two polynomials modulo the CRC32C polynomial.
fn multiply(left: u32, right: u32) -> u32 {
    // Integers multiply like polynomials if only every fourth bit is set, because no carry reaches the next such bit.
    let part = |value: u64, first_bit: u32| value & 0x1111_1111_1111_1111 << (first_bit % 4);
    let mut product = 0;
    for (from_left, from_right) in (0..16).map(|pair| (pair / 4, pair % 4)) {
        let partial = part(left.into(), from_left) * part(right.into(), from_right);
        product ^= part(partial, from_left + from_right);
    }
    // Shift so that the highest bit is the coefficient of x^0, and the lower half starts at x^32.
    product <<= 1;
    // Reduce the product's lower half modulo the CRC polynomial. Without its initial and final inversion, a CRC
    // multiplies its input by x^32 and does that reduction.
    (product >> 32) as u32 ^ !crc32c::crc32c_append(!0, &product.to_le_bytes()[..4])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn sealed_bytes_are_read_unchanged(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let mut sealed = seal(&bytes);
            prop_assert_eq!(&sealed[..CHECKSUM_BYTES], &crc32c::crc32c(&bytes).to_le_bytes());
            let value = check(&sealed, || "a row".to_owned()).expect("the checksum is correct");
            prop_assert_eq!(value.as_ref(), bytes.as_slice());
            prop_assert_eq!(check_owned(sealed.clone().into(), String::new).expect("the same"), value);
            let before = sealed.clone();
            sealed[..CHECKSUM_BYTES].fill(0);
            seal_in_place(&mut sealed);
            prop_assert_eq!(sealed, before);
        }

        #[test]
        fn a_suffix_gives_the_checksum_of_all_bytes(
            bytes in proptest::collection::vec(any::<u8>(), 0..3000),
            at in any::<prop::sample::Index>(),
        ) {
            let (before, after) = bytes.split_at(at.index(bytes.len() + 1));
            let suffix = ChecksumSuffix::new(crc32c::crc32c(after), after.len() as u64);
            prop_assert_eq!(suffix.append_to(crc32c::crc32c(before)), crc32c::crc32c(&bytes));
        }

        #[test]
        fn changed_bytes_are_damaged(
            bytes in proptest::collection::vec(any::<u8>(), 0..40),
            at in any::<prop::sample::Index>(),
            change in 1u8..,
        ) {
            let mut sealed = seal(&bytes);
            let offset = at.index(sealed.len());
            sealed[offset] ^= change;
            prop_assert!(check(&sealed, || "a row".to_owned()).is_err());
            prop_assert!(check_owned(sealed.into(), || "a row".to_owned()).is_err());
        }
    }
}
