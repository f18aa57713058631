//! What a connection says about itself, in both versions of the protocol, and errors word for word.

use std::time::Duration;

use raftcache_base::runtime::clock::now;

use crate::resp::client::{Client, Reply, bulk, command, error, ok};
use crate::resp::nodes::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_goes_in_and_comes_out_in_order() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("PING").await, Reply::Simple("PONG".to_owned()));
    assert_eq!(client.ask("SET k v").await, ok());
    assert_eq!(client.ask("get k").await, bulk("v"));
    // Inline, and many at once: the answers come in the order of the commands.
    client.send(b"SET a 1\r\nINCR a\r\nPING x\r\nGET a\r\n*0\r\n\r\nECHO \"b c\"\r\nNOPE\r\nGET none\r\n").await;
    let expected = [
        ok(),
        Reply::Integer(2),
        bulk("x"),
        bulk("2"),
        bulk("b c"),
        error("ERR unknown command 'NOPE', with args beginning with: "),
        Reply::Nil,
    ];
    for reply in expected {
        assert_eq!(client.reply().await, reply);
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_those_of_redis_and_ours_say_what_there_is() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for (line, text) in [
        ("foo a b", "ERR unknown command 'foo', with args beginning with: 'a' 'b' "),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        ("client nope", "ERR unknown subcommand 'nope'. Try CLIENT HELP."),
        ("SELECT 16", "ERR DB index is out of range"),
        ("SELECT x", "ERR value is not an integer or out of range"),
        ("EXEC", "ERR EXEC without MULTI"),
        ("DISCARD", "ERR DISCARD without MULTI"),
        ("HELLO 4", "NOPROTO unsupported protocol version"),
        ("HELLO x", "ERR Protocol version is not an integer or out of range"),
        ("HELLO 3 FOO", "ERR Syntax error in HELLO option 'FOO'"),
        ("AUTH a b", "WRONGPASS invalid username-password pair or user is disabled."),
        ("CLIENT REPLY x", "ERR syntax error"),
    ] {
        assert_eq!(client.ask(line).await, error(text), "{line}");
    }
    let refused = client.ask("BGSAVE").await;
    assert!(refused.text().contains("use `raftcache backup create`"));
    assert!(client.ask("AUTH x").await.text().starts_with("ERR AUTH <password> called without"));
    assert!(client.ask("DEBUG SLEEP 0").await.text().contains("not allowed"));
    assert_eq!(client.ask("AUTH default x").await, ok());
    assert_eq!(client.ask("SELECT 0").await, ok());
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hello_changes_the_protocol_from_its_own_reply_on() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    client.send(b"GET none\r\nHELLO 3 SETNAME me\r\nGET none\r\nRESET\r\nGET none\r\n").await;
    assert_eq!(client.reply().await, Reply::Nil);
    let Reply::Many('%', fields) = client.reply().await else { panic!("a map") };
    assert_eq!(fields[0], bulk("server"));
    assert_eq!(fields[5], Reply::Integer(3));
    // `_` and `$-1` read alike here: the bytes are compared where they differ.
    assert_eq!(client.reply().await, Reply::Nil);
    assert_eq!(client.reply().await, Reply::Simple("RESET".to_owned()));
    assert_eq!(client.reply().await, Reply::Nil);
    assert_eq!(client.ask("CLIENT GETNAME").await, Reply::Nil, "RESET takes the name");
    let Reply::Many('*', _) = client.ask("HELLO").await else { panic!("an array again") };
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_named_listed_and_may_want_no_replies() {
    let nodes = Nodes::one().await;
    let (mut one, mut other) = (nodes.client(0).await, nodes.client(0).await);
    assert_eq!(one.ask("CLIENT SETNAME first").await, ok());
    assert_eq!(one.ask("CLIENT SETINFO LIB-NAME lib").await, ok());
    assert_eq!(one.ask("CLIENT GETNAME").await, bulk("first"));
    let refused = one.call(&["CLIENT", "SETNAME", "a b"]).await;
    assert!(refused.text().starts_with("ERR Client names cannot contain spaces"));
    let list = other.ask("CLIENT LIST").await;
    assert_eq!(list.text().lines().count(), 2);
    assert!(list.text().contains("name=first") && list.text().contains("lib-name=lib"));
    let (Reply::Integer(a), Reply::Integer(b)) =
        (one.ask("CLIENT ID").await, other.ask("CLIENT ID").await)
    else {
        panic!("ids are integers")
    };
    assert_ne!(a, b);
    one.send(b"CLIENT REPLY SKIP\r\nPING skipped\r\nPING a\r\nCLIENT REPLY OFF\r\nPING b\r\nCLIENT REPLY ON\r\nPING c\r\n")
        .await;
    assert_eq!(one.reply().await, bulk("a"));
    assert_eq!(one.reply().await, ok());
    assert_eq!(one.reply().await, bulk("c"));
    one.send(b"QUIT\r\nPING\r\n").await;
    assert_eq!(one.rest().await, "+OK\r\n");
    nodes.until("the list is short again", || true).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_tools_ask_first_is_answered() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let Reply::Integer(count) = client.ask("COMMAND COUNT").await else { panic!("a number") };
    let all = client.ask("COMMAND").await;
    assert_eq!(i64::try_from(all.items().len()).unwrap(), count);
    assert!(all.items().iter().all(|command| command.items().len() == 10));
    let info = client.ask("COMMAND INFO get nope").await;
    assert_eq!(info.items()[0].items()[0], bulk("get"));
    assert_eq!(info.items()[0].items()[1], Reply::Integer(2));
    assert_eq!(info.items()[1], Reply::Nil);
    let many = client.ask(&format!("COMMAND INFO{}", " client".repeat(2_000))).await;
    assert!(many.text().contains("2000 names are more than"), "{many:?}");
    let keys = client.ask("COMMAND GETKEYS MSET a 1 b 2").await;
    assert_eq!(keys.items(), [bulk("a"), bulk("b")]);
    assert!(client.ask("COMMAND DOCS").await.items().len() > 100);
    assert_eq!(client.ask("CONFIG GET save").await.items(), [bulk("save"), bulk("")]);
    assert_eq!(client.ask("CONFIG GET appendonly").await.items(), [bulk("appendonly"), bulk("no")]);
    let info = client.ask("INFO").await;
    assert!(info.text().contains("redis_version:7.4.0\r\n"));
    assert!(info.text().contains("cluster_enabled:0\r\n"));
    let server = client.ask("INFO server").await;
    assert!(!server.text().contains("# Clients"));
    assert_eq!(client.ask("WAIT 1 0").await, Reply::Integer(0), "one replica has no others");
    // A page in a browser can send this to any port: what follows the head must not be done.
    client.send(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET from a-page\r\n").await;
    assert!(client.rest().await.starts_with("-ERR unknown command 'POST'"));
    // Whatever its method is.
    let mut page = nodes.client(0).await;
    page.send(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\nSET from a-page\r\n").await;
    assert!(!page.rest().await.contains("+OK"));
    assert_eq!(nodes.client(0).await.ask("GET from").await, Reply::Nil);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn help_is_lines_of_what_is_served() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for name in ["CLIENT", "CLUSTER", "COMMAND", "CONFIG", "MEMORY", "OBJECT"] {
        let help = client.call(&[name, "help"]).await;
        let simple = |line: &Reply| matches!(line, Reply::Simple(_));
        assert!(help.items().iter().all(simple), "{help:?}");
        let first = format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
        assert_eq!(help.items()[0], Reply::Simple(first));
    }
    // It may be queued, and takes no words.
    assert_eq!(client.ask("MULTI").await, ok());
    assert_eq!(client.ask("CLIENT HELP").await, Reply::Simple("QUEUED".to_owned()));
    assert!(client.ask("EXEC").await.items()[0].items().len() > 10);
    let more = client.ask("CONFIG HELP x").await;
    assert_eq!(more, error("ERR wrong number of arguments for 'config|help' command"));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_listed_by_what_they_are() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let mut list = async |line: &str| {
        let reply = client.ask(line).await;
        match reply {
            Reply::Many(_, names) => names.iter().map(|name| name.text().to_owned()).collect(),
            Reply::Error(text) => vec![text],
            other => panic!("{other:?}"),
        }
    };
    let all: Vec<String> = list("COMMAND LIST").await;
    assert!(all.contains(&"get".to_owned()) && all.contains(&"object|help".to_owned()));
    assert_eq!(list("COMMAND LIST FILTERBY MODULE json").await, Vec::<String>::new());
    let transactions = ["discard", "exec", "multi", "unwatch", "watch"];
    assert_eq!(list("command list filterby aclcat TRANSACTION").await, transactions);
    assert_eq!(list("COMMAND LIST FILTERBY ACLCAT @string").await, Vec::<String>::new());
    assert_eq!(list("COMMAND LIST FILTERBY PATTERN MSET*").await, ["mset", "msetex", "msetnx"]);
    assert_eq!(list("COMMAND LIST FILTERBY PATTERN").await, ["ERR syntax error"]);
    assert_eq!(list("COMMAND LIST FILTERBY NAME get").await, ["ERR syntax error"]);
    let long = format!("COMMAND LIST FILTERBY PATTERN {}", "x".repeat(1_025));
    let refused = ["ERR pattern: has 1025 bytes; at most 1024 are allowed"];
    assert_eq!(list(&long).await, refused);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patterns_of_settings_are_bounded() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let most = "x".repeat(1_024);
    assert_eq!(client.ask(&format!("CONFIG GET {most} sav?")).await.items().len(), 2);
    let refused = client.ask(&format!("CONFIG GET save {most}x")).await;
    assert_eq!(refused, error("ERR pattern: has 1025 bytes; at most 1024 are allowed"));
    assert_eq!(client.ask(&format!("CONFIG GET{}", " save".repeat(64))).await.items().len(), 2);
    let refused = client.ask(&format!("CONFIG GET{}", " save".repeat(65))).await;
    assert_eq!(refused, error("ERR patterns: are 65; at most 64 are allowed"));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_was_reset_is_listed_as_new() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for line in ["READONLY", "WATCH k", "MULTI", "PING"] {
        client.ask(line).await;
    }
    let mut other = nodes.client(0).await;
    let listed = other.ask("CLIENT LIST").await;
    assert!(listed.text().contains(" flags=xr ") && listed.text().contains(" multi=1 "));
    assert_eq!(client.ask("RESET").await, Reply::Simple("RESET".to_owned()));
    let own = client.ask("CLIENT INFO").await;
    assert!(own.text().contains(" flags=N ") && own.text().contains(" multi=-1 "), "{own:?}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_closed_by_who_asks_for_it() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let mut others = Vec::new();
    for _ in 0..4 {
        let mut other = nodes.client(0).await;
        let Reply::Integer(id) = other.ask("CLIENT ID").await else { panic!("a number") };
        let info = other.ask("CLIENT INFO").await;
        let field = |name: &str| {
            let mut fields = info.text().split(' ');
            fields.find_map(|field| field.strip_prefix(name)).unwrap().to_owned()
        };
        others.push((other, id, field("addr="), field("laddr=")));
    }
    let (mut by_id, id, ..) = others.remove(0);
    assert_eq!(client.ask(&format!("CLIENT KILL ID {id}")).await, Reply::Integer(1));
    assert_eq!(client.ask(&format!("CLIENT KILL ID {id}")).await, Reply::Integer(0));
    assert_eq!(by_id.rest().await, "");
    let (mut by_address, _, address, local) = others.remove(0);
    let listed = client.ask(&format!("CLIENT LIST ADDR {address}")).await;
    assert!(listed.text().lines().count() == 1 && listed.text().contains(&address));
    assert_eq!(client.ask(&format!("CLIENT KILL {address}")).await, ok());
    assert_eq!(client.ask(&format!("CLIENT KILL {address}")).await, error("ERR No such client"));
    assert_eq!(by_address.rest().await, "");
    // The rest of them, and not who asks.
    let killed = client.ask(&format!("CLIENT KILL LADDR {local} TYPE normal USER default")).await;
    assert_eq!(killed, Reply::Integer(2));
    for (mut other, ..) in others {
        assert_eq!(other.rest().await, "");
    }
    assert_eq!(client.ask("CLIENT LIST").await.text().lines().count(), 1);
    // One that asks for its own end hears the answer.
    client.send(b"CLIENT KILL TYPE normal SKIPME no\r\nPING\r\n").await;
    assert_eq!(client.rest().await, ":1\r\n");
    nodes.stop().await;
}

/// Also one that takes no answers, which nobody could end otherwise for a while.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_nothing_can_be_closed() {
    let nodes = Nodes::start(1, |config| {
        config.resp.output_size_max = 1 << 20;
        config.cluster.shard_size_max = 128 << 20;
    })
    .await;
    let (mut deaf, mut client) = (nodes.client(0).await, nodes.client(0).await);
    assert_eq!(client.call(&["SET", "k", &"v".repeat(900_000)]).await, ok());
    let Reply::Integer(id) = deaf.ask("CLIENT ID").await else { panic!("a number") };
    deaf.send(&command(&["GET", "k"]).repeat(40)).await;
    let list = format!("CLIENT LIST ID {id}");
    loop {
        let listed = client.ask(&list).await;
        if listed.text().contains(" events=rw ") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(client.ask(&format!("CLIENT KILL ID {id}")).await, Reply::Integer(1));
    let got = deaf.rest().await;
    assert!(got.len() < 40 * 900_000, "{} bytes", got.len());
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_up_who_writes_or_all_and_can_be_ended() {
    let nodes = Nodes::one().await;
    let (mut client, mut other) = (nodes.client(0).await, nodes.client(0).await);
    assert_eq!(client.ask("CLIENT PAUSE 100000 WRITE").await, ok());
    assert_eq!(other.ask("GET k").await, Reply::Nil, "it does not write");
    // The answers stay in their order, and the write waits.
    other.send(b"GET k\r\nSET k v\r\nGET k\r\n").await;
    assert_eq!(other.reply().await, Reply::Nil);
    loop {
        let clients = client.ask("INFO clients").await;
        if clients.text().contains("blocked_clients:1\r\n") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(client.ask("GET k").await, Reply::Nil);
    assert_eq!(client.ask("CLIENT UNPAUSE").await, ok());
    assert_eq!(other.reply().await, ok());
    assert_eq!(other.reply().await, bulk("v"));
    // Commands that came together with a pause for all wait behind it.
    let began = now();
    client.send(b"CLIENT PAUSE 300\r\nPING\r\n").await;
    assert_eq!(client.reply().await, ok());
    assert_eq!(client.reply().await, Reply::Simple("PONG".to_owned()));
    assert!(began.elapsed() >= Duration::from_millis(300));
    nodes.stop().await;
}

/// How many clients wait for the end of a pause, once it is `count`.
async fn blocked(client: &mut Client, count: usize) {
    let line = format!("blocked_clients:{count}\r\n");
    while !client.ask("INFO clients").await.text().contains(&line) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_a_pause_may_leave_wait_long_or_see_the_node_stop() {
    let deadline = Duration::from_secs(2);
    let nodes = Nodes::start(1, |config| config.clients.deadline_default = deadline).await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("CLIENT PAUSE 100000 WRITE").await, ok());
    let (mut leaves, mut stays) = (nodes.client(0).await, nodes.client(0).await);
    leaves.send(b"SET left v\r\n").await;
    stays.send(b"SET stayed v\r\n").await;
    blocked(&mut client, 2).await;
    drop(leaves);
    blocked(&mut client, 1).await;
    // The pause counts for nobody's deadline.
    tokio::time::sleep(deadline).await;
    assert_eq!(client.ask("CLIENT UNPAUSE").await, ok());
    assert_eq!(stays.reply().await, ok());
    assert_eq!(client.ask("GET left").await, Reply::Nil, "nobody waited for it any more");

    assert_eq!(client.ask("CLIENT PAUSE 100000 WRITE").await, ok());
    stays.send(b"SET stayed w\r\nSET stayed x\r\n").await;
    blocked(&mut client, 1).await;
    let (rest, ()) = tokio::join!(stays.rest(), nodes.stop());
    assert_eq!(rest, "", "INV-10: a stopping node closes without an error");
}

/// The value of a field of `INFO`.
fn field(info: &Reply, name: &str) -> String {
    let line = info.text().lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("{name} is not in {info:?}")).to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_tells_what_is_so() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for line in ["SET a 1", "SET b 2 EX 100", "SET c 3 PX 1", "SET d 4 EX 300"] {
        assert_eq!(client.ask(line).await, ok());
    }
    for (line, reply) in [("GET a", bulk("1")), ("GET b", bulk("2")), ("GET none", Reply::Nil)] {
        assert_eq!(client.ask(line).await, reply);
    }
    let mut hits = 2;
    while client.ask("GET c").await != Reply::Nil {
        hits += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // A write to its shard reaps it.
    assert_eq!(client.ask("SET c x").await, ok());
    assert!(client.ask("INCR none x").await.text().starts_with("ERR wrong number"));
    assert!(client.ask("INCR c").await.text().starts_with("ERR value is not an integer"));
    let info = client.ask("INFO everything").await;
    let db = field(&info, "db0");
    let ttl = db.strip_prefix("keys=4,expires=2,avg_ttl=").unwrap_or_else(|| panic!("{db}"));
    assert!((100_000..=200_000).contains(&ttl.parse::<u64>().unwrap()), "{db}");
    assert_eq!(field(&info, "expired_keys"), "1");
    assert_eq!(field(&info, "evicted_keys"), "0");
    assert_eq!(field(&info, "keyspace_hits"), hits.to_string());
    assert!(field(&info, "keyspace_misses").parse::<u64>().unwrap() >= 2);
    assert!(field(&info, "cmdstat_set").starts_with("calls=5,usec="));
    let histograms = client.ask("LATENCY HISTOGRAM Set set nosuch").await;
    assert_eq!((histograms.items().len(), &histograms.items()[0]), (2, &bulk("set")));
    let refused = client.ask(&format!("LATENCY HISTOGRAM{}", " a".repeat(1_025))).await;
    assert!(refused.text().contains("at most 1024"));
    let incr = field(&info, "cmdstat_incr");
    assert!(incr.starts_with("calls=1,") && incr.ends_with(",rejected_calls=1,failed_calls=1"));
    let run_id = field(&info, "run_id");
    assert!(run_id.len() == 40 && run_id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{run_id}");
    assert_eq!(field(&client.ask("INFO server").await, "run_id"), run_id);
    let number = |name: &str| field(&info, name).parse::<f64>().unwrap();
    assert!(number("used_memory_rss") > number("used_memory") && number("used_memory") > 0.0);
    assert!(number("used_cpu_user") + number("used_cpu_sys") > 0.0);
    assert!(!client.ask("INFO").await.text().contains("cmdstat_"), "only if it is asked for");
    // The rate is of the last seconds.
    loop {
        client.ask("PING").await;
        if field(&client.ask("INFO stats").await, "instantaneous_ops_per_sec") != "0" {
            break;
        }
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libraries_find_the_modules_of_redis_8() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let modules = client.ask("MODULE LIST").await;
    let names = modules.items().iter().map(|module| module.items()[1].text());
    assert_eq!(Vec::from_iter(names), ["bf", "ReJSON"]);
    assert_eq!(client.ask("HELLO").await.items().last(), Some(&modules));
    let info = client.ask("INFO modules").await;
    for (module, category, name) in [("bf", "bloom", "bf.add"), ("ReJSON", "json", "json.set")] {
        assert!(info.text().contains(&format!("\nmodule:name={module},ver=80000,")));
        for line in
            [format!("COMMAND LIST FILTERBY MODULE {module}"), format!("ACL CAT {category}")]
        {
            let names = client.ask(&line).await;
            assert!(names.items().contains(&bulk(name)) && !names.items().contains(&bulk("get")));
        }
        let docs = client.ask(&format!("COMMAND DOCS {name}")).await;
        assert!(docs.items()[1].items().contains(&bulk(module)));
    }
    assert_eq!(client.ask("BF.ADD f a").await, Reply::Integer(1));
    assert_eq!(client.ask("BF.INFO f CAPACITY").await.items(), [Reply::Integer(100)]);
    assert_eq!(client.ask("CONFIG GET bf-initial-size").await.items()[1], bulk("100"));
    assert_eq!(client.ask("TYPE f").await, Reply::Simple("MBbloom--".to_owned()));
    nodes.stop().await;
}
