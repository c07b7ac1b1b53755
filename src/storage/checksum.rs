//! Bytes are sealed here before they go to the disk, and checked when they come back. Sealed bytes begin with the
//! CRC32C of the rest: u32, little endian. This is the form of rows, blocks, outlines and large pairs. Records of the
//! log and the file `CURRENT` have a field for their checksum.

use bytes::{BufMut, Bytes};

use super::Error;

/// Length of the checksum before sealed bytes.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// The checksum of these parts, one after the other.
pub fn of(parts: &[&[u8]]) -> u32 {
    parts.iter().fold(0, |checksum, part| crc32c::crc32c_append(checksum, part))
}

/// Spreads the bits of a number as SplitMix64 does. In a sum of such numbers, two changes do not cancel each other.
pub(crate) fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// A sealed copy.
pub(super) fn seal(bytes: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(CHECKSUM_BYTES + bytes.len());
    sealed.put_u32_le(of(&[bytes]));
    sealed.put_slice(bytes);
    sealed
}

/// Seals without a copy. The first `CHECKSUM_BYTES` must be reserved for the checksum.
pub(super) fn seal_in_place(reserved: &mut [u8]) {
    let checksum = of(&[&reserved[CHECKSUM_BYTES..]]);
    reserved[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Checks sealed bytes and returns a copy of what was sealed. `name` is for the error.
///
/// # Errors
/// `Damaged` if the bytes were modified.
pub(super) fn check(sealed: &[u8], name: impl FnOnce() -> String) -> Result<Bytes, Error> {
    unseal(sealed).map(Bytes::copy_from_slice).ok_or_else(|| damaged(name()))
}

/// The same without a copy.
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

fn damaged(place: String) -> Error {
    Error::Damaged { place, detail: "its checksum is wrong".to_owned() }
}

/// The effect of some bytes on a CRC32C that they continue. Applying it takes one product, however many bytes there are.
/// `crc32c::crc32c_combine` computes the same, but takes microseconds each time, and a compaction needs millions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChecksumSuffix {
    checksum: u32,
    /// The polynomial x to the power of the number of bits.
    shift: u32,
}

impl ChecksumSuffix {
    /// `checksum` is the CRC32C of the bytes alone.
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

    /// The CRC32C of earlier bytes with the checksum `before`, followed by these.
    pub fn append_to(self, before: u32) -> u32 {
        multiply(before, self.shift) ^ self.checksum
    }
}

/// The product of two polynomials, modulo that of CRC32C.
fn multiply(left: u32, right: u32) -> u32 {
    // Integers multiply like polynomials if only every fourth bit is set, because no carry reaches the next such bit.
    let part = |value: u64, first_bit: u32| value & 0x1111_1111_1111_1111 << (first_bit % 4);
    let mut product = 0;
    for (from_left, from_right) in (0..16).map(|pair| (pair / 4, pair % 4)) {
        let partial = part(left.into(), from_left) * part(right.into(), from_right);
        product ^= part(partial, from_left + from_right);
    }
    // The highest bit becomes the coefficient of x^0, so the lower half begins with x^32.
    product <<= 1;
    // Without its two inversions, a CRC multiplies by x^32 and reduces.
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
