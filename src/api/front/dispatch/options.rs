//! Parses the options in a gRPC call's headers. Invalid options are rejected with the same errors as in grpc-go.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode};
use tonic::Status;

use crate::api::front::body::{ENCODING, deadline_exceeded};

/// A timeout below this value has already expired when the server reads it. Clients send such a timeout if their
/// deadline passed before they made the call.
const SHORTEST_TIMEOUT: Duration = Duration::from_micros(1);

#[derive(Default)]
pub struct CallOptions<'a> {
    /// How long the client waits for the call to finish, from the `grpc-timeout` header.
    pub timeout: Option<Duration>,
    /// Whether the requests are compressed with gzip, in which case the responses are compressed as well.
    pub is_compressed: bool,
    /// Whether the call must be rejected if there is no leader, and cancelled if the leader is lost (etcd's `hasleader`
    /// header).
    pub requires_leader: bool,
    /// The `client-api-version` header.
    pub version: Option<&'a HeaderValue>,
    /// The total size of all header names and values.
    pub header_bytes: usize,
}

/// The gRPC status and HTTP status code with which a call is rejected.
pub struct CallRefusal {
    pub status: Status,
    pub http: StatusCode,
}

impl From<Status> for CallRefusal {
    fn from(status: Status) -> Self {
        Self { status, http: StatusCode::OK }
    }
}

impl<'a> CallOptions<'a> {
    /// Parses the options in a single pass over the headers. A call has few headers, so a lookup for each option would
    /// be slower.
    ///
    /// # Errors
    /// If the timeout is malformed or has expired, or the compression is unknown.
    pub fn of(headers: &'a HeaderMap) -> Result<Self, CallRefusal> {
        let mut options = Self::default();
        let mut encoding = None;
        for (name, value) in headers {
            options.header_bytes += name.as_str().len() + value.len();
            match name.as_str() {
                "grpc-timeout" => options.timeout = Some(read_timeout(value)?),
                ENCODING => encoding = Some(value.as_bytes()),
                "hasleader" => options.requires_leader = value == "true",
                "client-api-version" => options.version = Some(value),
                _ => {}
            }
        }
        if options.timeout.is_some_and(|timeout| timeout < SHORTEST_TIMEOUT) {
            return Err(deadline_exceeded().into());
        }
        options.is_compressed = match encoding {
            None | Some(b"" | b"identity") => false,
            Some(b"gzip") => true,
            Some(other) => {
                let name = String::from_utf8_lossy(other);
                let text = format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
                return Err(Status::unimplemented(text).into());
            }
        };
        Ok(options)
    }
}

/// Parses a `grpc-timeout` header, which consists of up to eight digits and a unit.
fn read_timeout(value: &HeaderValue) -> Result<Duration, CallRefusal> {
    let text = String::from_utf8_lossy(value.as_bytes());
    let malformed = |reason: String| CallRefusal {
        status: Status::internal(format!("malformed grpc-timeout: {reason}")),
        http: StatusCode::BAD_REQUEST,
    };
    let problem = match value.len() {
        0 | 1 => Some("timeout string is too short"),
        2..=9 => None,
        _ => Some("timeout string is too long"),
    };
    if let Some(problem) = problem {
        return Err(malformed(format!("transport: {problem}: {text:?}")));
    }
    let (number, unit) = text.split_at(text.char_indices().next_back().map_or(0, |(index, _)| index));
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return Err(malformed(format!("transport: timeout unit is not recognized: {text:?}"))),
    };
    // Rust's `parse` accepts a leading plus sign, but Go's parser does not.
    let count = if number.starts_with('+') { None } else { number.parse::<u32>().ok() };
    let invalid = || malformed(format!("strconv.ParseUint: parsing {number:?}: invalid syntax"));
    count.map(|count| unit * count).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn timeout(text: &str) -> Result<Duration, String> {
        let value = HeaderValue::from_str(text).expect("valid header");
        read_timeout(&value).map_err(|refusal| refusal.status.message().to_owned())
    }

    #[test]
    fn valid_timeouts_are_parsed() {
        let units = [("H", 3_600_000_000_000), ("M", 60_000_000_000), ("S", 1_000_000_000)];
        let short = [("m", 1_000_000), ("u", 1000), ("n", 1)];
        for (unit, nanoseconds) in units.into_iter().chain(short) {
            for count in [0, 1, 99_999_999] {
                let found = timeout(&format!("{count}{unit}")).expect("valid timeout");
                assert_eq!(found.as_nanos(), count * nanoseconds, "{count}{unit}");
            }
        }
        assert_eq!(timeout("00000001S"), Ok(Duration::from_secs(1)));
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// A timeout is accepted only if it is one to eight digits followed by a unit, and no input causes a panic.
        #[test]
        fn invalid_timeouts_are_refused(text in "[ -~]{0,12}|[0-9+ -]{0,8}[HMSmuns]") {
            let (digits, unit) = text.split_at(text.len().saturating_sub(1));
            let is_valid = (1..=8).contains(&digits.len())
                && digits.bytes().all(|byte| byte.is_ascii_digit())
                && "HMSmun".contains(unit);
            prop_assert_eq!(timeout(&text).is_ok(), is_valid, "{:?}", text);
        }
    }
}
