//! A bank in one slot that is written at a source and read at its follower cluster: the sum is 0 there too.
//! [`crate::recopying`] runs the follower.

use rand::RngExt as _;
use serde::Deserialize as _;
use serde_json::Value;

use super::bank::{Op, Step, sums, transact};
use super::{Caller, Kind, Workload};
use crate::check::{Verdict, judge};
use crate::history::{Error, History};

/// The hash tag. The workload has a cluster of its own.
pub const BANK: &str = "copied";
/// Enough that each page of a listing has some.
const ACCOUNTS: usize = 20;

/// Every read has the sum 0. A follower lags, so reads have no order.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Follower, step)?, sums))
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(answer.filter(|_| op == Op::Read).map(Vec::deserialize).transpose()?.map(Step::Read))
}

/// Another key in the bank's slot.
pub fn padding_key(number: usize) -> String {
    Kind::Follower.key(BANK, ACCOUNTS + number)
}

/// All balances, if the read is answered.
pub async fn read(caller: &mut Caller) -> Option<Vec<i64>> {
    transact(caller, (BANK, ACCOUNTS), Op::Read).await
}

/// The clients of the source.
#[derive(Debug)]
pub struct Clients;

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let from = caller.random.random_range(0..ACCOUNTS);
        let to = (from + caller.random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = caller.random.random_range(1..100);
        transact(caller, (BANK, ACCOUNTS), Op::Move { from, to, amount }).await;
    }

    async fn last(&self, caller: &mut Caller) {
        read(caller).await;
    }
}
