//! Takes the place of the crate `base2histogram` for openraft, and records nothing.
//!
//! openraft always fills its histograms, but only its feature `runtime-stats` can read them. That feature is off. The
//! original crate builds 25 MiB of tables for the first histogram (`LOG_SCALES`, up to version 0.2.4 at least).

#![forbid(unsafe_code)]

use std::fmt;
use std::marker::PhantomData;

const NOT_RECORDED: &str = "not recorded";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Histogram(PhantomData)
    }

    pub fn record(&mut self, _value: u64) {}

    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(NOT_RECORDED)
    }
}

pub struct AsciiChart;

impl AsciiChart {
    pub fn new() -> Self {
        AsciiChart
    }

    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }

    pub fn detailed(&self) -> &'static str {
        NOT_RECORDED
    }
}
