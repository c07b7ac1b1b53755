//! Tests the order in which connections get memory. Tests that depend on time use tokio's paused clock.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use proptest::prelude::*;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::shortage::{MAX_SELF_BLOCKING_STALL, MAX_STALL};
use super::*;

const MIB: usize = 1 << 20;
/// One connection's share of the pool for responses at a memory limit of 512 MiB. Three shares fill the pool's main
/// part.
const SHARE: usize = 16 * MIB;

type Waiter = Pin<Box<dyn Future<Output = Result<Permit, Status>>>>;

fn accounts<const N: usize>() -> (Arc<Budget>, [Account; N]) {
    let budget = Budget::new(512 * MIB, None);
    let accounts = std::array::from_fn(|number| Account::open(&budget, number.to_string()));
    (budget, accounts)
}

fn request(account: &Account, bytes: usize) -> Waiter {
    let account = account.clone();
    Box::pin(async move { account.take(Lane::Responses, bytes).await })
}

fn granted(waiter: &mut Waiter) -> Option<Permit> {
    waiter.now_or_never().map(|permit| permit.expect("the size fits"))
}

fn hold(account: &Account, bytes: usize) -> Permit {
    granted(&mut request(account, bytes)).expect("the memory is free")
}

#[test]
fn a_connection_gets_only_its_share() {
    let (_, [flood, other]) = accounts();
    let held = hold(&flood, SHARE);
    let mut next = request(&flood, MIB);
    assert!(granted(&mut next).is_none());
    let _other = hold(&other, SHARE);
    drop(held);
    assert!(granted(&mut next).is_some());
}

#[test]
fn connections_are_served_fairly_and_light_ones_skip_the_queue() {
    let (_, [first, second, third, flood, late, light]) = accounts();
    let mut held = [&first, &second, &third].map(|account| hold(account, SHARE));
    let mut waiters = [&flood, &flood, &late].map(|account| request(account, 2 * MIB));
    assert!(waiters.iter_mut().all(|waiter| granted(waiter).is_none()));
    drop(hold(&light, MIB));
    let mut permits = Vec::new();
    for (freed, expected) in [(2, 0), (4, 2), (6, 1)] {
        assert!(held[0].try_resize(SHARE - freed * MIB));
        for (number, waiter) in waiters.iter_mut().enumerate() {
            let permit = granted(waiter);
            assert_eq!(permit.is_some(), number == expected);
            if permit.is_some() {
                *waiter = Box::pin(std::future::pending());
            }
            permits.extend(permit);
        }
    }
}

#[test]
fn an_oversized_request_runs_alone_or_fails() {
    let (_, [large, other]) = accounts();
    let held = hold(&other, SHARE);
    let mut oversized = request(&large, 128 * MIB);
    assert!(granted(&mut oversized).is_none());
    drop(held);
    assert!(granted(&mut oversized).is_some());
    let refusal =
        request(&large, 129 * MIB).now_or_never().expect("no wait").err().expect("it can never fit");
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    assert!(refusal.message().contains("needs 129 MiB of memory, but the per-request limit is 128 MiB"));
}

#[test]
fn full_calls_pool_admits_essential_calls() {
    let (_, [flood, quiet]) = accounts();
    let held: Vec<_> = std::iter::from_fn(|| flood.take_now(Lane::Calls, 4096).ok()).collect();
    assert_eq!(held.len(), 96 * MIB / 4096);
    assert!(flood.take_now(Lane::Essentials, 4096).is_ok() && quiet.take_now(Lane::Calls, MIB).is_ok());
}

#[tokio::test(start_paused = true)]
async fn only_clients_that_block_others_are_closed() {
    let (budget, [stopped, reading, working, waiting]) = accounts();
    tokio::spawn(budget.watch_shortages());
    let unsent_chunk = |account: &Account| account.charge_until_sent(Lane::Responses, Bytes::new(), SHARE);
    let (_unsent, _working) = (unsent_chunk(&stopped), hold(&working, SHARE));
    let mut blocked = request(&stopped, MIB);
    assert!(timeout(MAX_SELF_BLOCKING_STALL / 2, &mut blocked).await.is_err());
    assert!(stopped.must_close().now_or_never().is_none(), "it blocks only itself");
    let (mut unsent, mut waiter) = (unsent_chunk(&reading), request(&waiting, SHARE));
    assert!(granted(&mut waiter).is_none());
    for _ in 0..4 {
        sleep(MAX_STALL / 2).await;
        drop(std::mem::replace(&mut unsent, unsent_chunk(&reading)));
    }
    let closed =
        [stopped, reading, working, waiting].map(|account| account.must_close().now_or_never().is_some());
    assert_eq!(closed, [true, false, false, false]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_keeps_its_permit_briefly() {
    let (budget, [account]) = accounts();
    let used = || budget.usage().map(|pool| pool.used).sum::<usize>();
    drop(WritePermit::new(hold(&account, MIB)).finish());
    assert_eq!(used(), 0);
    drop(WritePermit::new(hold(&account, MIB)));
    assert_eq!(used(), MIB);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(used(), 0);
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    /// Calls start, resize their permits, and finish or are cancelled in a random order.
    #[test]
    fn all_waiters_are_served_and_memory_returns(
        steps in proptest::collection::vec((0u8..5, 0usize..5, 0u32..27), 0..80),
    ) {
        let (budget, accounts) = accounts::<5>();
        let (mut waiters, mut held): (Vec<Waiter>, Vec<Permit>) = Default::default();
        for (step, number, size) in steps {
            match step {
                0 | 1 => waiters.push(request(&accounts[number], 1 << size)),
                2 if number < waiters.len() => drop(waiters.remove(number)),
                3 if number < held.len() => drop(held.remove(number)),
                4 if number < held.len() => drop(held[number].try_resize(1 << size)),
                _ => {}
            }
            waiters.retain_mut(|waiter| granted(waiter).map(|permit| held.push(permit)).is_none());
        }
        held.clear();
        for _ in 0..2 * waiters.len() {
            waiters.retain_mut(|waiter| granted(waiter).is_none());
        }
        prop_assert!(waiters.is_empty());
        prop_assert!(budget.usage().all(|pool| pool.used == 0));
    }
}

#[test]
fn only_client_threads_require_an_account() {
    let fails = |prepare: fn()| {
        let look_up = move || {
            prepare();
            Account::of(&http::Extensions::new()).share_bytes(Lane::Writes)
        };
        std::thread::spawn(look_up).join().is_err()
    };
    assert!(!fails(|| {}));
    assert_eq!(fails(Account::require_on_this_thread), cfg!(debug_assertions));
}
