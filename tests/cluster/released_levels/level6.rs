//! The stored data that level 6 adds.

use raftcache_test_support::harness::{FORMS, ProcessCluster};
use raftcache_test_support::process::until;

use super::{PARTS, check_directory, level5, redis, redis_at, start_on};
use crate::half_a_turn;
use crate::orders::raftcache;

/// The keys and values of the kept strings.
fn kept_strings(part: &str) -> [(String, &'static str); 3] {
    [
        (format!("token{part}"), "conditional"),
        (format!("{{{part}}}scripted"), "scripted"),
        (format!("{{{part}}}tied"), "tied"),
    ]
}

pub fn check_values(cluster: &ProcessCluster) {
    for (key, value) in PARTS.into_iter().flat_map(kept_strings) {
        assert_eq!(redis::<String>(cluster, &["GET", &key]).unwrap(), value);
    }
}

/// No command shows whether a string is kept. But the copy of a kept string adds to the kept bytes.
pub async fn check_kept_strings(cluster: &ProcessCluster) {
    let kept_bytes = async || {
        let replicas = cluster.status(0).await.status.replicas;
        replicas.iter().map(|replica| replica.kept_bytes).sum::<u64>()
    };
    for (key, _) in PARTS.into_iter().flat_map(kept_strings) {
        let before = kept_bytes().await;
        assert!(redis::<bool>(cluster, &["COPY", &key, &format!("{key}copy")]).unwrap());
        let what = format!("the copy of {key} is kept");
        until(&what, FORMS, async || (kept_bytes().await > before).then_some(())).await;
    }
}

/// The waiters' locks, the broken locks, and the users whose rules name a lock command. Backups and followers lack them.
pub fn check_locks(cluster: &ProcessCluster) {
    for part in PARTS {
        let user = format!("locker{part}:secret@{}", cluster.members[0].resp);
        let acquires = |name: &str, owner: &str| {
            let words = ["LOCK.ACQUIRE", &format!("{name}{part}"), owner, "600000"];
            redis_at::<Option<u64>>(&user, &words).unwrap().is_some()
        };
        assert!(!acquires("awaited", "other") && acquires("awaited", "me"));
        assert!(!acquires("broken", "me"));
        let listed = raftcache(cluster, 0, &["lock", "list", &format!("broken{part}")]);
        assert!(listed.contains("broken:"), "{listed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_rose_from_level_1_to_6_has_the_new_defaults() {
    let _turn = half_a_turn().await;
    let cluster = start_on(6, "raised").await;
    for (name, value) in [
        ("maxmemory-policy", "volatile-cache-lru"),
        ("on-majority-loss", "wait"),
        ("pop-delivery", "at-least-once"),
    ] {
        assert_eq!(redis::<Vec<String>>(&cluster, &["CONFIG", "GET", name]).unwrap()[1], value);
    }
    check_directory(1, &cluster).await;
    level5::check_values(&cluster);
    check_values(&cluster);
    check_locks(&cluster);
    check_kept_strings(&cluster).await;
}
