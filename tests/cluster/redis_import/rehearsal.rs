//! An import into a cluster that has the keys of an earlier one.

use super::*;

fn load_library(server: &mut Connection, name: &str, result: u32) {
    let code = format!(
        "#!lua name={name}\nredis.register_function('{name}', function() return {result} end)"
    );
    redis::cmd("FUNCTION").arg("LOAD").arg("REPLACE").arg(code).exec(server).unwrap();
}

const REHEARSED: &str = r"
    for n = 1, 100 do r('SET', 'k' .. n, 'old') end
    for n = 1, 3000 do r('RPUSH', 'jobs', string.rep('j', 200) .. n) r('HSET', 'same', n, n) end
    r('SET', 'revoked', 1) r('SET', 'retyped', 1) r('SET', 'limited', 1)
    r('SELECT', 3) r('SADD', 'members', 1)";

/// 54 keys get another value or a TTL.
const CHANGES: &str = r"
    for n = 1, 50 do r('SET', 'k' .. n, 'new') end
    r('LSET', 'jobs', 2900, 'other')
    r('DEL', 'revoked', 'retyped') r('RPUSH', 'retyped', 1) r('EXPIRE', 'limited', 9000)
    r('SET', 'added', 1)
    r('SELECT', 3) r('SADD', 'members', 2)";

#[tokio::test]
async fn a_second_import_names_what_is_stale_and_the_way_out() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start("no").await else { return };
    let (cluster, mut ours) = target(&[]).await;
    let mut theirs = connect(&source.url).unwrap();
    lua(&mut theirs, REHEARSED);
    ["changed", "dropped"].into_iter().for_each(|name| load_library(&mut theirs, name, 1));
    let file = cluster.dir.path().join("differences");
    let run = |flags: &[&str]| {
        import(&cluster, &source.url, &[flags, &["--differences", file.to_str().unwrap()]].concat())
    };
    for expected in ["copied 106 keys", "106 keys existed"] {
        let (code, said) = run(&[]);
        assert!(code == 0 && said.contains(expected) && !said.contains("--delete"), "{said}");
    }

    lua(&mut theirs, CHANGES);
    load_library(&mut theirs, "changed", 2);
    ask::<()>(&mut theirs, "FUNCTION DELETE dropped");
    let rehearsed = contents(&mut ours);
    for (flags, expected) in [(&["--dry-run"][..], "would copy 1 keys"), (&[], "copied 1 keys")] {
        assert!(contents(&mut ours) == rehearsed);
        let (code, said) = run(flags);
        assert_eq!(code, 1, "{said}");
        for part in [expected, "54 keys DIFFER", "library \"changed\"", "--delete-existing"] {
            assert!(said.contains(part), "no {part:?} in {said}");
        }
        let listed = std::fs::read_to_string(&file).unwrap();
        assert_eq!(listed.matches(r#""action":"left""#).count(), 54, "{listed}");
        for key in ["k50", "jobs", "retyped", "limited", "members"] {
            assert!(listed.contains(&format!("\"{key}\"")), "no {key} in {listed}");
        }
    }
    let (code, said) = run(&["--dry-run", "--replace"]);
    assert!(code == 0 && said.contains("54 keys of these would replace"), "{said}");
    assert_eq!(
        (ask(&mut ours, "GET k1"), ask(&mut ours, "FCALL changed 0")),
        ("old".to_owned(), 1)
    );

    let (code, said) = run(&["--replace"]);
    assert!(code == 0 && said.contains("107 keys were in the cluster before"), "{said}");
    assert!(said.contains("1 function libraries are only in the cluster"), "{said}");
    assert_eq!(ask::<u32>(&mut ours, "EXISTS revoked"), 1);
    // The source would be emptied.
    let itself = format!("redis://{}", cluster.members[0].resp);
    assert_eq!(import(&cluster, &itself, &["--delete-existing"]).0, 2);
    assert_eq!(run(&["--delete-existing", "--match", "k*"]).0, 0);
    assert_eq!(ask::<u32>(&mut ours, "EXISTS revoked"), 1);
    assert_eq!(run(&["--delete-existing"]).0, 0);
    let (code, said) = import(&cluster, &source.url, &["--verify"]);
    assert_eq!(code, 0, "{said}");
}
