//! Generates `docs/reference/metrics.md`.

use raftcache_base::metrics::{COMMON_NAMES, Description, MetricDescriptor, Section};

const INTRODUCTION: &str = r#"# Metrics

Each node serves Prometheus metrics at `GET /metrics` on its HTTP port. [Monitoring](../operate/monitoring.md) has the scrape
configuration, the alerts and the dashboards.

A node reports only its own activity. Sum the request counters over all nodes. For the size of a shard, use the value from its
leader.

The label `shard` is the shard's number, as in `raftcache status` and the log. A node has samples for a shard or for the
controller only if it holds a replica of it, unless the row says "on every node".

These metrics also appear without the prefix `raftcache_`, for common cache dashboards. Both names have the same value, so do
not add them up:"#;

/// The title, and any text above the table.
fn heading(section: Section) -> &'static str {
    match section {
        Section::Requests => "Requests",
        Section::Connections => "Connections and memory",
        Section::Security => "Security",
        Section::Shards => "Shards",
        Section::Cluster => "Cluster and controller",
        Section::Disk => "Log and disk",
        Section::Tier => {
            "Disk tier\n\n\
             All are 0 on a node without a [tier](../operate/memory.md#use-a-disk-tier)."
        }
        Section::Follower => {
            "Follower cluster\n\n\
             A node of a [follower](../operate/follower.md) reports the shards that it leads."
        }
        Section::Faults => "Faults",
        Section::Process => {
            "Process\n\n\
             Some `process_` metrics exist only on Linux. `raftcache dev` runs all nodes in one process, so they report the same values."
        }
    }
}

fn row(metric: &MetricDescriptor) -> String {
    let MetricDescriptor { name, kind, labels, description: Description { unit, meaning, .. } } =
        metric;
    assert!(!unit.is_empty() && meaning.len() > 4, "{name} needs a unit and a meaning");
    let labels =
        if labels.is_empty() { "-".to_owned() } else { format!("`{}`", labels.join("`, `")) };
    format!("| `{name}` | {kind} | {labels} | {unit} | {} |\n", meaning.trim_end_matches('.'))
}

#[test]
fn metrics_reference_is_current() {
    let mut metrics = super::all().described();
    metrics.sort_by_key(|metric| (metric.description.section, metric.name.clone()));
    let mut page = format!("{INTRODUCTION} `{}`.\n", COMMON_NAMES.join("`, `"));
    for section in metrics.chunk_by(|a, b| a.description.section == b.description.section) {
        page.extend(["\n## ", heading(section[0].description.section), "\n\n"]);
        page += "| metric | type | labels | unit | meaning |\n| --- | --- | --- | --- | --- |\n";
        page.extend(section.iter().map(row));
    }
    raftcache_tidy::generated::assert_current("docs/reference/metrics.md", &page);
}
