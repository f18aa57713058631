//! One page about a run, for people. It needs no network and no script.

mod draw;
pub mod numbers;

use std::fmt::Write as _;

use numbers::Numbers;

use crate::check::{Judgement, Verdict, line, overall};
use crate::history::History;

/// Operations of a failing part that are drawn; the others are in the history.
const DRAWN_MAX: usize = 40;

const STYLE: &str = include_str!("page.css");

const LEGEND: [(&str, &str); 5] = [
    ("ok", "answered"),
    ("rejected", "surely not applied; of a shard: some were"),
    ("unknown", "perhaps applied; of a shard: nobody was answered"),
    ("half", "latency p50"),
    ("most", "latency p99"),
];

/// Text within HTML.
fn text(raw: &str) -> String {
    let mut out = String::with_capacity(raw.len());
    for c in raw.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            _ => out.push(c),
        }
    }
    out
}

pub fn page(history: &History, judgements: &[Judgement]) -> String {
    let (numbers, verdict) = (Numbers::new(history), overall(judgements));
    let mut out = format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\">\
         <title>raftcache-jepsen: {verdict}</title><style>{STYLE}</style></head><body>\n"
    );
    let (count, seconds) = (history.operations.len(), numbers.end_us as f64 / 1e6);
    let _ = writeln!(
        out,
        "<h1><span class=\"verdict {verdict}\">{verdict}</span> {count} operations in {seconds:.0} s, \
         faults: {}</h1>",
        history.faults.len()
    );
    facts(&mut out, history);
    workloads(&mut out, history, judgements);
    out.push_str("<h2>Over time</h2>\n<p class=\"legend\">");
    for (class, words) in LEGEND {
        let _ = write!(out, "<span><i class=\"{class}\"></i>{words}</span> ");
    }
    out.push_str("</p>\n");
    out.push_str(&draw::timeline(history, &numbers));
    for (number, shard) in &numbers.shards {
        let picture = draw::shard(history, &numbers, &shard.slices);
        let _ = writeln!(
            out,
            "<details><summary>Throughput and latency of shard {number}</summary>{picture}</details>"
        );
    }
    gaps(&mut out, history, &numbers);
    errors(&mut out, &numbers);
    out.push_str("</body></html>\n");
    out
}

fn facts(out: &mut String, history: &History) {
    if history.run.is_empty() {
        return;
    }
    out.push_str("<dl>");
    for (name, value) in &history.run {
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let _ = write!(out, "<dt>{}</dt><dd>{}</dd>", text(name), text(&value));
    }
    out.push_str("</dl>\n");
}

fn workloads(out: &mut String, history: &History, judgements: &[Judgement]) {
    out.push_str(
        "<table><tr><th>workload<th>verdict<th class=\"n\">ok<th class=\"n\">rejected\
         <th class=\"n\">unknown<th class=\"n\">scripts ok<th></tr>\n",
    );
    for Judgement { workload, verdict, ok, rejected, unknown, scripts_ok } in judgements {
        let word = verdict.word();
        let why = match verdict {
            Verdict::Valid => String::new(),
            Verdict::Unknown(why) => text(why),
            Verdict::Invalid(violation) => text(&violation.problem),
        };
        let _ = writeln!(
            out,
            "<tr><td>{workload}<td><span class=\"verdict {word}\">{word}</span><td class=\"n\">{ok}\
             <td class=\"n\">{rejected}<td class=\"n\">{unknown}<td class=\"n\">{scripts_ok}\
             <td>{why}</tr>"
        );
    }
    out.push_str("</table>\n");
    for Judgement { workload, verdict, .. } in judgements {
        let Verdict::Invalid(violation) = verdict else { continue };
        let (key, problem) = (text(&violation.key), text(&violation.problem));
        let _ = write!(out, "<h2>{workload}: {problem}</h2>\n<p>Key {key}; ");
        let (all, drawn) = (violation.shown.len(), violation.shown.len().min(DRAWN_MAX));
        let _ = writeln!(
            out,
            "{all} operations show it{}.</p>",
            if drawn < all { ", the last of them here" } else { "" }
        );
        let last = &violation.shown[all - drawn..];
        out.push_str(&draw::operations(history, last));
        let lines: Vec<String> = last.iter().map(|at| text(&line(history, *at))).collect();
        let _ = writeln!(out, "<pre>{}</pre>", lines.join("\n"));
    }
}

fn gaps(out: &mut String, history: &History, numbers: &Numbers) {
    if numbers.shards.is_empty() {
        return;
    }
    out.push_str(
        "<h2>Longest time without an answer</h2>\n<p>From the first call that nobody answered to the next \
         answer to anybody, without the time in which nobody asked.</p>\n<table><tr><th>shard<th class=\"n\">ms<th class=\"n\">at<th>during</tr>\n",
    );
    for (number, shard) in &numbers.shards {
        let gap = shard.gap;
        let during = history.faults.iter().filter(|fault| gap.during(fault));
        let during: Vec<String> = during.map(|fault| text(&fault.to_string())).collect();
        let _ = writeln!(
            out,
            "<tr><td>{number}<td class=\"n\">{:.0}<td class=\"n\">{:.1} s<td>{}</tr>",
            gap.length_us() as f64 / 1e3,
            gap.from_us as f64 / 1e6,
            during.join(", ")
        );
    }
    out.push_str("</table>\n");
}

fn errors(out: &mut String, numbers: &Numbers) {
    if numbers.errors.is_empty() {
        return;
    }
    out.push_str(
        "<h2>Errors</h2>\n<table><tr><th>protocol<th>reason<th class=\"n\">surely not applied\
         <th class=\"n\">perhaps applied</tr>\n",
    );
    let mut errors: Vec<_> = numbers.errors.iter().collect();
    errors.sort_by_key(|(_, ends)| std::cmp::Reverse(ends.rejected + ends.unknown));
    for ((protocol, reason), ends) in errors {
        let (protocol, reason) = (text(protocol), text(reason));
        let _ = writeln!(
            out,
            "<tr><td>{protocol}<td>{reason}<td class=\"n\">{}<td class=\"n\">{}</tr>",
            ends.rejected, ends.unknown
        );
    }
    out.push_str("</table>\n");
}
