//! Holds the help, the metrics and the settings to the words that users know.

use raftcache_node::config::Config;
use raftcache_tidy::pages::assert_no_private_words;

#[test]
fn help_metrics_and_settings_have_the_words_of_redis_and_etcd() {
    let mut texts = Vec::new();
    let manual = tempfile::tempdir().expect("a directory");
    let mut write = std::process::Command::new(raftcache_test_support::binary());
    assert!(write.arg("man").arg(manual.path()).status().expect("it starts").success());
    for entry in std::fs::read_dir(manual.path()).expect("manual pages") {
        let path = entry.expect("a page").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        texts.push((name, std::fs::read_to_string(&path).expect("a page")));
    }
    for metric in raftcache_node::metrics::all().described() {
        let text = format!("{} {}", metric.name, metric.labels.join(" ")).replace('_', " ");
        texts.push((metric.name, text));
    }
    for (key, _) in Config::default().keys() {
        texts.push((key.clone(), key.replace(['_', '.'], " ")));
    }
    assert_no_private_words(&texts);
}
