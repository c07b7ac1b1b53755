//! Generates the values of Kubernetes objects. Each value starts with the time at which its request was sent, so a
//! watcher can compute the latency from the event alone.
//!
//! A quarter of the remaining bytes is random. This limits compression to a factor of four, which is about what a
//! single real pod achieves. More compressible values would make backups look better than they are.

use std::cell::RefCell;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use rand::Rng;
use rand::rngs::SmallRng;

/// The byte that follows the send time at the start of each value. It distinguishes this tool's values from those of
/// other applications.
const MARKER: u8 = b'.';
const HEADER_BYTES: usize = size_of::<u64>() + 1;
/// The compressible part of a value: field names that all objects share.
const TEXT: &[u8] = br#"{"f:metadata":{"f:annotations":{},"f:generateName":{},"f:labels":{"f:app.kubernetes.io/name":{},
"f:pod-template-hash":{}},"f:ownerReferences":{}},"f:spec":{"f:containers":{"f:env":{},"f:image":{},"f:ports":{},
"f:resources":{"f:limits":{"f:cpu":{},"f:memory":{}}},"f:terminationMessagePath":{},"f:volumeMounts":{}},"f:dnsPolicy":{}},
"f:status":{"f:conditions":{"f:lastProbeTime":{},"f:lastTransitionTime":{}},"f:containerStatuses":{},"f:hostIP":{}}}"#;
/// The length in bytes of each run of compressible text in a value. These runs alternate with runs of random bytes.
const TEXT_RUN: usize = 72;
const RANDOM_RUN: usize = 24;

pub fn new(now: Duration, bytes: usize) -> Bytes {
    thread_local!(static RANDOM: RefCell<SmallRng> = RefCell::new(rand::make_rng()));
    let mut value = Vec::with_capacity(bytes + HEADER_BYTES + TEXT_RUN + RANDOM_RUN);
    value.put_u64_le(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
    value.put_u8(MARKER);
    RANDOM.with_borrow_mut(|random| {
        let runs = bytes.saturating_sub(HEADER_BYTES).div_ceil(TEXT_RUN + RANDOM_RUN);
        for text in TEXT.as_chunks::<TEXT_RUN>().0.iter().cycle().take(runs) {
            let mut run = [0; RANDOM_RUN];
            random.fill_bytes(&mut run);
            value.extend_from_slice(&run);
            value.extend_from_slice(text);
        }
    });
    value.truncate(bytes.max(size_of::<u64>()));
    value.into()
}

/// Returns the send time stored in a value, or `None` if another application wrote the value.
pub fn sent(value: &[u8]) -> Option<Duration> {
    let (time, rest) = value.split_first_chunk::<8>()?;
    // No run lasts two years, so the highest byte of a send time is 0. Text values never contain a zero byte.
    let is_bench_value = matches!(time, [.., 0]) && rest.first().is_none_or(|byte| *byte == MARKER);
    is_bench_value.then(|| Duration::from_nanos(u64::from_le_bytes(*time)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_contains_its_send_time() {
        let now = Duration::from_nanos(123_456_789_012);
        let stamped = new(now, 300);
        assert_eq!((stamped.len(), sent(&stamped)), (300, Some(now)));
        assert_eq!((new(now, 0).len(), sent(&new(now, 0))), (8, Some(now)));
        assert_eq!((sent(b"short"), sent(b"a longer value")), (None, None));
        assert_eq!((sent(b"8 letter"), sent(b"10.20.30.40")), (None, None));
    }

    #[test]
    fn values_compress_to_about_a_quarter() {
        for bytes in [400, 700, 10_000] {
            let all: Vec<u8> = (0..200).flat_map(|_| new(Duration::ZERO, bytes)).collect();
            let compressed = zstd::bulk::compress(&all, 3).expect("there is memory").len();
            let factor = all.len() as f64 / compressed as f64;
            assert!((3.0..4.0).contains(&factor), "{factor} for values of {bytes} bytes");
        }
    }
}
