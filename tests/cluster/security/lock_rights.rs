//! Who may list and break a lock, and who sees its owner.

use raftcache_admin_model::LocksPage;
use serde_json::json;
use tonic::Code;

use super::user_rights::{PASSWORD, Redis, grpc, http, start};
use crate::half_a_turn;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_breaks_follow_the_key_patterns() {
    let _turn = half_a_turn().await;
    let (mut cluster, mut admin) = start("app", "~* +@all -@admin").await;
    for (user, rules) in [
        ("nodel", "~* +@all -del"),
        ("split", "~c +@admin (~* +@read +@write)"),
        ("team", "%R~b ~c +@admin"),
    ] {
        admin.expect(&format!("ACL SETUSER {user} on >{PASSWORD} {rules} => OK")).await;
    }
    for command in ["a", "b", "c", "d"].map(|key| format!("LOCK.ACQUIRE {key} secret 3600000")) {
        admin.ask(&command).await.parse::<u64>().unwrap();
    }
    admin.expect("SELECT 1 => OK").await;
    admin.ask("LOCK.ACQUIRE c secret 3600000").await.parse::<u64>().unwrap();
    let node = &cluster.members[1];
    // Waits until the node knows the last user.
    Redis::connect(node, "team").await;
    let list = async |user: &str, query: &str| {
        let (_, body) = http(node, user, &format!("GET /admin/locks?{query}"), "").await;
        let page: LocksPage = serde_json::from_str(&body).expect(&body);
        let rows = page
            .locks
            .iter()
            .map(|it| format!("{}{}={}", it.database, it.key, it.owner.as_deref().unwrap_or("?")));
        (Vec::from_iter(rows).join(" "), page.cursor)
    };
    assert_eq!(list("nodel", "").await.0, "0a=? 0b=? 0c=? 0d=? 1c=?");
    assert_eq!(list("split", "").await.0, "0c=secret");
    let (first, cursor) = list("team", "count=1").await;
    assert_eq!(first, "0b=?");
    let query = format!("count=1&cursor={}", cursor.unwrap());
    assert_eq!(list("team", &query).await, ("0c=secret".to_owned(), None));

    assert_eq!(http(node, "app", "GET /admin/locks", "").await.0, 403);
    assert_eq!(grpc(node, "app", "LockList", json!({})).await, Err(Code::PermissionDenied));
    for (user, (key, base64), database) in [
        ("app", ("a", "YQ=="), 0),
        ("nodel", ("a", "YQ=="), 0),
        ("split", ("a", "YQ=="), 0),
        ("team", ("a", "YQ=="), 0),
        ("team", ("b", "Yg=="), 0),
        ("team", ("c", "Yw=="), 1),
    ] {
        let body = json!({ "key": key, "database": database }).to_string();
        assert_eq!(http(node, user, "POST /admin/locks/break", &body).await.0, 403, "{user} {key}");
        let reply =
            grpc(node, user, "LockBreak", json!({ "key": base64, "database": database })).await;
        assert_eq!(reply, Err(Code::PermissionDenied), "{user} {key}");
    }
    let order = r#"{"key": "c", "grace_ms": 0}"#;
    assert!(
        http(node, "team", "POST /admin/locks/break", order).await.1.contains(r#""broken":true"#)
    );
    assert_eq!(list("default", "").await.0, "0a=secret 0b=secret 0d=secret 1c=secret");
    let log = cluster.process(1).err();
    let audited = Vec::from_iter(log.lines().filter(|line| line.contains("break a lock")));
    assert!(matches!(audited[..], [line] if line.contains(r#""user":"team""#)), "{audited:?}");
}
