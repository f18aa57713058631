//! The pictures, as SVG without a script. Colours are classes of the page.

use std::fmt::Write as _;

use super::numbers::{Ends, Numbers, Slice};
use super::text;
use crate::history::{Fault, History, Outcome};

/// Width of all pictures, and where the time begins.
const WIDTH: f64 = 1_040.0;
const LEFT: f64 = 84.0;
const RIGHT: f64 = 8.0;
const LANE: f64 = 18.0;
const CHART: f64 = 110.0;
const ROW: f64 = 12.0;
const SPACE: f64 = 26.0;

/// Where a moment is, between the first and the last.
#[derive(Clone, Copy)]
struct Time {
    from_us: f64,
    until_us: f64,
}

impl Time {
    fn x(self, at_us: u64) -> f64 {
        let share = (at_us as f64 - self.from_us) / (self.until_us - self.from_us).max(1.0);
        LEFT + share.clamp(0.0, 1.0) * (WIDTH - LEFT - RIGHT)
    }

    /// Lines at round times.
    fn ticks(self, out: &mut String, top: f64, bottom: f64) {
        let length_us = self.until_us - self.from_us;
        let step_us = STEPS_US.into_iter().find(|step| length_us / *step as f64 <= 12.0);
        let step_us = step_us.unwrap_or(STEPS_US[STEPS_US.len() - 1]);
        let mut at_us = (self.from_us as u64).div_ceil(step_us) * step_us;
        while at_us as f64 <= self.until_us {
            let (x, below) = (self.x(at_us), bottom + 14.0);
            let words = match step_us {
                ..1_000 => format!("{:.1} ms", at_us as f64 / 1e3),
                1_000..1_000_000 => format!("{} ms", at_us / 1_000),
                _ => format!("{} s", at_us / 1_000_000),
            };
            let _ = write!(
                out,
                r#"<line class="grid" x1="{x:.1}" x2="{x:.1}" y1="{top}" y2="{bottom}"/><text class="axis" x="{x:.1}" y="{below:.1}" text-anchor="middle">{words}</text>"#,
            );
            at_us += step_us;
        }
    }
}

/// Distances of lines: the first that gives few enough is taken.
const STEPS_US: [u64; 14] = [
    100,
    1_000,
    10_000,
    100_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    30_000_000,
    60_000_000,
    300_000_000,
    600_000_000,
    3_600_000_000,
    36_000_000_000,
];

fn label(out: &mut String, y: f64, words: &str) {
    let (x, words) = (LEFT - 8.0, text(words));
    let _ =
        write!(out, r#"<text class="axis" x="{x}" y="{y:.1}" text-anchor="end">{words}</text>"#);
}

fn bar(
    out: &mut String,
    class: &str,
    (x, y): (f64, f64),
    (width, height): (f64, f64),
    title: &str,
) {
    let _ = write!(
        out,
        r#"<rect class="{class}" x="{x:.1}" y="{y:.1}" width="{:.1}" height="{:.1}"><title>{}</title></rect>"#,
        width.max(0.8),
        height.max(0.0),
        text(title)
    );
}

fn picture(height: f64, name: &str, inner: &str) -> String {
    format!(
        r#"<svg viewBox="0 0 {WIDTH} {height:.0}" role="img" aria-label="{}">{inner}</svg>"#,
        text(name)
    )
}

/// Faults, throughput, latency and each shard, over one time.
pub(super) fn timeline(history: &History, numbers: &Numbers) -> String {
    let time = Time { from_us: 0.0, until_us: numbers.end_us as f64 };
    let mut kinds: Vec<&str> = history.faults.iter().map(|fault| fault.fault.as_str()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let charts = LANE * kinds.len() as f64 + SPACE;
    let shards = charts + 2.0 * (CHART + SPACE);
    let bottom = shards + ROW * numbers.shards.len() as f64;
    let mut out = String::new();
    time.ticks(&mut out, 0.0, bottom);
    for fault in &history.faults {
        let at = kinds.iter().position(|kind| *kind == fault.fault).unwrap_or(0);
        lane(&mut out, time, fault, LANE * at as f64, bottom);
    }
    for (at, kind) in kinds.iter().enumerate() {
        label(&mut out, LANE * at as f64 + 13.0, kind);
    }
    throughput(&mut out, time, &numbers.slices, numbers.slice_us, charts);
    latency(&mut out, time, &numbers.slices, numbers.slice_us, charts + CHART + SPACE);
    for (row, (number, shard)) in numbers.shards.iter().enumerate() {
        let y = shards + ROW * row as f64;
        label(&mut out, y + 10.0, &format!("shard {number}"));
        for (at, Slice { ends, .. }) in shard.slices.iter().enumerate() {
            let Some(class) = availability(ends) else { continue };
            let from = at as u64 * numbers.slice_us;
            let (x, right) = (time.x(from), time.x(from + numbers.slice_us));
            let title = format!("shard {number}, {:.1} s: {}", from as f64 / 1e6, counts(ends));
            bar(&mut out, class, (x, y), (right - x - 0.4, ROW - 2.0), &title);
        }
    }
    picture(bottom + 20.0, "faults, throughput, latency and shards over time", &out)
}

/// Throughput and latency of one shard, over the time of the [`timeline`].
pub(super) fn shard(history: &History, numbers: &Numbers, slices: &[Slice]) -> String {
    let time = Time { from_us: 0.0, until_us: numbers.end_us as f64 };
    let bottom = 2.0 * CHART + SPACE;
    let mut out = String::new();
    time.ticks(&mut out, 0.0, bottom);
    for fault in &history.faults {
        let (x, right) = (time.x(fault.from_us), time.x(fault.until_us));
        bar(&mut out, "shade", (x, 0.0), (right - x, bottom), &fault.to_string());
    }
    throughput(&mut out, time, slices, numbers.slice_us, 0.0);
    latency(&mut out, time, slices, numbers.slice_us, CHART + SPACE);
    picture(bottom + 20.0, "throughput and latency of one shard over time", &out)
}

fn lane(out: &mut String, time: Time, fault: &Fault, y: f64, bottom: f64) {
    let (x, right) = (time.x(fault.from_us), time.x(fault.until_us));
    let (from, until) = (fault.from_us as f64 / 1e6, fault.until_us as f64 / 1e6);
    let title = format!("{fault}, {from:.1} s to {until:.1} s");
    bar(out, "shade", (x, y), (right - x, bottom - y), &title);
    bar(out, "fault", (x, y + 1.0), (right - x, LANE - 3.0), &title);
    // As much of the words as fits.
    let fits = ((right - x - 6.0) / 6.0).max(0.0) as usize;
    if fits >= 4 {
        let mut words: String = fault.target.chars().take(fits).collect();
        if words.len() < fault.target.len() {
            words.pop();
            words.push('…');
        }
        let _ = write!(
            out,
            r#"<text class="in" x="{:.1}" y="{:.1}">{}</text>"#,
            x + 3.0,
            y + 12.5,
            text(&words)
        );
    }
}

fn counts(ends: &Ends) -> String {
    format!("{} ok, {} rejected, {} unknown", ends.ok, ends.rejected, ends.unknown)
}

/// Nothing, if nobody asked.
fn availability(ends: &Ends) -> Option<&'static str> {
    match (ends.ok, ends.rejected + ends.unknown) {
        (0, 0) => None,
        (0, _) => Some("unknown"),
        (_, 0) => Some("ok"),
        _ => Some("rejected"),
    }
}

fn throughput(out: &mut String, time: Time, slices: &[Slice], slice_us: u64, top: f64) {
    let a_second = 1e6 / slice_us as f64;
    let all = |ends: &Ends| ends.ok + ends.rejected + ends.unknown;
    let most = slices.iter().map(|slice| all(&slice.ends)).max().unwrap_or(0).max(1) as f64;
    label(out, top + 10.0, &format!("{:.0} op/s", most * a_second));
    label(out, top + CHART, "0");
    for (at, slice) in slices.iter().enumerate() {
        let from = at as u64 * slice_us;
        let (x, right) = (time.x(from), time.x(from + slice_us));
        let title = format!("{:.1} s: {}", from as f64 / 1e6, counts(&slice.ends));
        let mut y = top + CHART;
        let Ends { ok, rejected, unknown } = slice.ends;
        for (class, count) in [("ok", ok), ("rejected", rejected), ("unknown", unknown)] {
            let height = count as f64 / most * CHART;
            y -= height;
            if count > 0 {
                bar(out, class, (x, y), (right - x - 0.4, height), &title);
            }
        }
    }
}

/// Logarithmic, from 0.1 ms to 10 s.
fn latency(out: &mut String, time: Time, slices: &[Slice], slice_us: u64, top: f64) {
    let y = |us: u64| {
        let share = ((us.max(1) as f64).log10() - 2.0) / 5.0;
        top + CHART * (1.0 - share.clamp(0.0, 1.0))
    };
    for (us, words) in [
        (100, "0.1 ms"),
        (1_000, "1 ms"),
        (10_000, "10 ms"),
        (100_000, "100 ms"),
        (1_000_000, "1 s"),
        (10_000_000, "10 s"),
    ] {
        let (y, right) = (y(us), WIDTH - RIGHT);
        let _ =
            write!(out, r#"<line class="grid" x1="{LEFT}" x2="{right}" y1="{y:.1}" y2="{y:.1}"/>"#);
        label(out, y + 4.0, words);
    }
    for class in ["half", "most"] {
        let mut path = String::new();
        let mut before = false;
        for (at, slice) in slices.iter().enumerate() {
            let Some(us) = (if class == "half" { slice.half_us } else { slice.most_us }) else {
                before = false;
                continue;
            };
            let x = time.x(at as u64 * slice_us + slice_us / 2);
            // A point that stands alone is seen as well.
            let (to, dot) = if before { ('L', "") } else { ('M', "h1") };
            let _ = write!(path, "{to}{x:.1} {:.1}{dot}", y(us));
            before = true;
        }
        let _ = write!(out, r#"<path class="{class}" d="{path}"/>"#);
    }
}

/// Height of an operation: its words, and its bar below them.
const OPERATION: f64 = 28.0;
/// Characters of an operation that fit.
const WORDS_MAX: usize = 120;

/// Operations as bars, one below the other: what happened at the same time is seen at once.
pub(super) fn operations(history: &History, shown: &[usize]) -> String {
    let all = || shown.iter().map(|at| &history.operations[*at]);
    let from = all().map(|one| one.call_us).min().unwrap_or(0);
    let until = all().filter_map(|one| one.return_us).chain(all().map(|one| one.call_us)).max();
    let length = until.unwrap_or(0).saturating_sub(from).max(10) as f64;
    let time = Time { from_us: from as f64, until_us: from as f64 + length * 1.05 };
    let bottom = OPERATION * shown.len() as f64;
    let mut out = String::new();
    time.ticks(&mut out, 0.0, bottom);
    for (row, one) in all().enumerate() {
        let y = OPERATION * row as f64;
        label(&mut out, y + 16.0, &format!("process {}", one.process));
        let (class, answer, end) = match (&one.result, one.return_us) {
            (Outcome::Ok(answer), Some(end)) => ("ok", answer.to_string(), end),
            (Outcome::Rejected(why), Some(end)) => ("rejected", why.clone(), end),
            // It may have happened at any time from its call on.
            _ => ("unknown", "?".to_owned(), time.until_us as u64),
        };
        let (x, right) = (time.x(one.call_us), time.x(end));
        let words = format!("{} → {answer}", one.op);
        bar(&mut out, class, (x, y + 17.0), ((right - x).max(2.0), 7.0), &words);
        let (at, anchor) = if x < WIDTH / 2.0 { (x, "start") } else { (right.max(x + 2.0), "end") };
        let short: String = words.chars().take(WORDS_MAX).collect();
        let _ = write!(
            out,
            r#"<text class="op" x="{at:.1}" y="{:.1}" text-anchor="{anchor}">{}</text>"#,
            y + 13.0,
            text(&short)
        );
    }
    picture(bottom + 20.0, "the operations that cannot have happened", &out)
}
