//! Compares a single Decklog member with a single etcd member. Each case and round has a fresh server.

use crate::load::Load;
use crate::options::Options;
use crate::report::Case;
use crate::servers::{AUTO_TLS, Binaries};

/// A burst delivers a fixed number of events. With a fixed duration, reading already buffered responses would hide how
/// the server sends the later ones.
const BURST: &str = "--total=5000000";
const MAX_BURST_SECONDS: f64 = 60.0;

/// The name in the table, and the arguments of `decklog bench`.
const CASES: &[(&str, &[&str])] = &[
    ("put, 1 client", &["put", "--clients", "1", "--connections", "1"]),
    ("put, 10 clients", &["put", "--clients", "10"]),
    ("put, 100 clients", &["put", "--clients", "100"]),
    ("put, 1000 clients", &["put", "--clients", "1000", "--connections", "100"]),
    ("range, linearizable, 100 clients", &["range", "--fill", "--clients", "100"]),
    ("range, linearizable, 1000 clients", &["range", "--fill", "--clients", "1000", "--connections", "100"]),
    (
        "range, serializable, 1000 clients",
        &["range", "--fill", "--serializable", "--clients", "1000", "--connections", "100"],
    ),
    ("transaction, 1000 clients", &["txn-put", "--clients", "1000", "--connections", "100"]),
    (
        "put over TLS, 1000 clients",
        &["put", "--clients", "1000", "--connections", "100", "--insecure-skip-tls-verify"],
    ),
    (
        "range over TLS, linearizable, 1000 clients",
        &["range", "--fill", "--clients", "1000", "--connections", "100", "--insecure-skip-tls-verify"],
    ),
    ("80% reads and 20% writes, 100 clients", &["mixed", "--fill", "--clients", "100"]),
    ("lease keep-alive, 1000 clients", &["lease-keepalive", "--clients", "1000", "--connections", "100"]),
    ("watch fan-out, 1000 watchers on 10 streams", &["watch-fanout", "--clients", "1000", "--streams", "10"]),
    (
        "watch burst, 1000 watchers, 10 writers, 4-byte values",
        &[
            "watch-fanout",
            "--clients=1000",
            "--streams=10",
            "--writers=10",
            "--ahead=1000",
            "--warm-up=0",
            BURST,
            "--read-rate=10000",
            "--key-size=32",
            "--value-size=4",
        ],
    ),
    (
        "put, 10,000 watched keys",
        &["watch-keys", "--clients", "10000", "--streams", "100", "--writers", "100"],
    ),
    ("put and its watch event, 1 client", &["watch-latency", "--clients", "1", "--connections", "1"]),
    ("range of 10,000 keys, 4 clients", &["range-many", "--fill", "--clients", "4"]),
];

/// # Errors
/// A server does not start, or the load tool fails.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let wanted: Vec<_> = CASES.iter().filter(|(name, _)| options.wants(name)).collect();
    *cases = wanted.iter().map(|(name, args)| Case::new(name, args)).collect();
    for round in 0..options.rounds {
        for (case, (name, args)) in cases.iter_mut().zip(&wanted) {
            eprintln!("round {} of {}: {name}", round + 1, options.rounds);
            let is_secure = args.contains(&"--insecure-skip-tls-verify");
            for kind in binaries.round_order_with(args[0] == "put" && !is_secure, round) {
                let flags: &[&str] = if is_secure { &[AUTO_TLS] } else { &[] };
                let cluster = binaries.start(kind, 1, flags).await?;
                let seconds = if args.contains(&BURST) { MAX_BURST_SECONDS } else { options.seconds };
                let load = Load::new(&cluster, &binaries.decklog, args).seconds(seconds);
                case.add(kind, load.run()?);
            }
        }
    }
    Ok(())
}
