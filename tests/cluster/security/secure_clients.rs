//! Our clients and those of others, against nodes with TLS and users.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use raftcache_client::shared::pem;
use raftcache_client::{CallMode, Client, Options, Outcome, Security, SecurityBuilder};
use raftcache_service::follow::FeederState;
use raftcache_test_support::binary;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::aio::ConnectionLike;
use redis::cluster::ClusterClient;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::{following, half_a_turn};

/// Of every user. No output may have it.
const PASSWORD: &str = "correct-horse";
/// `rc` has the CA and no user. `as USER` has the password too.
const SHELL_FUNCTIONS: &str = r#"
rc() { "$BINARY" "$@" --cacert ca.crt --timeout-ms 50s; }
as() { user=$1; shift; RAFTCACHE_USER=$user RAFTCACHE_PASSWORD=$PASSWORD rc "$@"; }
bench() { "$BINARY" bench --cacert ca.crt --keys 4 --callers 2 --warmup 0 --duration 200ms --op mixed "$@"; }
resp() { redis-cli -e --no-auth-warning --tls --cacert ca.crt -p "${RESP#*:}" "$@"; }
http() { path=$1; shift; curl -sS --noproxy '*' --cacert ca.crt "$@" "https://$HTTP$path"; }
grpc() { grpcurl -cacert ca.crt -H "authorization: Basic $(printf "$1:$PASSWORD" | base64)" -d "$3" $GRPC cache.CacheService/$2; }
py() { python3 -c "import redis; r = redis.$1('127.0.0.1', ${2#*:}, ssl=True, ssl_ca_certs='ca.crt', username='$3', password='$PASSWORD')
print($4)"; }
"#;

struct Secured(ProcessCluster);

impl Secured {
    async fn start(nodes: usize, settings: &str) -> Secured {
        let shape = Shape { nodes, ..Shape::new("memory").with_cluster_ports() };
        let mut this = Secured(ProcessCluster::prepare(shape));
        this.expect(
            r#"$BINARY cert create --dir . --client app,robot => 0 node.crt
            $BINARY cert create --dir other --client app => 0 ca.crt
            printf '%s\r\n' $PASSWORD > password => 0"#,
        );
        let dir = this.0.dir.path().display();
        let tls = format!(
            "[tls]\ncert = '{dir}/node.crt'\nkey = '{dir}/node.key'\nca = '{dir}/ca.crt'\n"
        );
        for at in 0..nodes {
            let config = std::fs::read_to_string(this.0.config(at)).unwrap();
            std::fs::write(this.0.config(at), format!("{config}{tls}{settings}")).unwrap();
            this.0.launch(at);
        }
        let all = Vec::from_iter(this.0.members.iter().map(|node| node.grpc.as_str())).join(",");
        let health = format!("rc health --addr {all} --cert client-app.crt --key client-app.key");
        until("ready nodes", FORMS, async || (this.shell(&health).0 == 0).then_some(())).await;
        this
    }

    /// The exit code, and both outputs.
    fn shell(&self, line: &str) -> (i32, String) {
        let node = &self.0.members[0];
        let output = Command::new("sh")
            .args(["-c", &format!("exec 2>&1{SHELL_FUNCTIONS}{line}")])
            .current_dir(self.0.dir.path())
            .envs([
                ("RAFTCACHE_ADDR", &node.grpc),
                ("GRPC", &node.grpc),
                ("HTTP", &node.http),
                ("RESP", &node.resp),
                ("RESP_CLUSTER", &node.resp_cluster),
            ])
            .env("BINARY", binary())
            .env("PASSWORD", PASSWORD)
            .output()
            .unwrap();
        (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Each line is `command => exit code and a part of the output`.
    fn expect(&self, lines: &str) {
        let failure = |line: &str| {
            let (command, expected) = line.trim().split_once(" => ").unwrap();
            let (expected_code, part) = expected.split_once(' ').unwrap_or((expected, ""));
            let (code, output) = self.shell(command);
            let fits = code.to_string() == expected_code && output.contains(part);
            (!fits || output.contains(PASSWORD))
                .then(|| format!("{}\n{code} {output}\n", line.trim()))
        };
        let failures: String = lines.lines().filter_map(failure).collect();
        assert!(failures.is_empty(), "{failures}");
    }

    fn expect_if_installed(&self, probe: &str, lines: &str) {
        match self.shell(probe).0 {
            0 => self.expect(lines),
            _ => raftcache_test_support::skip::missing(format!("a program: `{probe}` fails")),
        }
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.0.dir.path().join(name)).unwrap()
    }

    async fn client(
        &self,
        security: SecurityBuilder,
        call_mode: CallMode,
    ) -> Result<Client, raftcache_client::Error> {
        let (deadline, attempt) = (Duration::from_secs(60), Duration::from_secs(30));
        let options =
            Options { deadline, attempt, call_mode, ..Options::new([&self.0.members[0].grpc]) };
        Client::connect_with(options, security.ca_pem(self.read("ca.crt")).build()?).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_client_works_with_its_rights_and_is_refused_without() {
    let _turn = half_a_turn().await;
    let cluster = Secured::start(3, "").await;
    manage_users(&cluster);
    command_line(&cluster);
    bench(&cluster);
    other_programs(&cluster);
    rust_client(&cluster).await;
    redis_crate(&cluster).await;
}

fn manage_users(cluster: &Secured) {
    cluster.expect(
        "rc user add root --preset admin < password => 0 warning: the user default has no password
        rc user passwd default --generate > generated => 0 shown only once
        rc user list => 2 authentication required
        rc user list --password-file generated | grep -c 'warning\\|#' => 1 0
        as root user add app --preset read-write --keys 'app:*' --new-password-file password => 0 added user app
        as root user add reader --preset read-only < password => 0
        as root user add watcher --preset monitor < password => 0
        as root user add robot --preset read-write --rules '-del ~app:*' --cert-only => 0
        as root user add cron --rules '+set ~nightly' < password => 0
        RAFTCACHE_USER=cron $BINARY lock run nightly --cacert ca.crt --password-file password --timeout-ms 50s -- sh -c 'sleep 0.3; exit 9' => 9
        RAFTCACHE_USER=cron $BINARY lock run other --cacert ca.crt --password-file password --timeout-ms 50s -- true => 2 'other' key
        as root user list | grep robot => 0 certificate
        as root user add app --preset admin --generate => 1 user app exists
        as root user add x --preset admin => 2 must be one line
        as root user add x --rules \">$PASSWORD\" => 2 Syntax error
        as root user add x --rules +ping --generate --json => 0 \"password\": \"
        as root user remove x => 0 removed user x
        as root user remove x => 1 user x does not exist
        as root user passwd x --generate => 1 user x does not exist
        as root user remove default => 2 cannot be removed
        as app user list => 2 User app has no permissions to run the 'acl|list' command",
    );
}

fn command_line(cluster: &Secured) {
    cluster.expect(
        "as app set app:1 one => 0 OK
        as reader scan => 0 app:1
        as app get other => 2 User app has no permissions to access the 'other' key
        as reader incr n => 2 User reader has no permissions to run the 'incrby' command
        as watcher get app:1 => 2 run the 'get' command
        as app get app:1 --password wrong => 2 invalid username-password pair
        as app get --help => 0 RAFTCACHE_PASSWORD
        rc get k --addr https://app:$PASSWORD@$GRPC => 2 must not hold credentials
        $BINARY call DEL k --password $PASSWORD => 2 put --password before the command
        rc del app:1 --cert client-robot.crt --key client-robot.key => 2 User robot has no permissions
        SSL_CERT_FILE=ca.crt $BINARY health --addr https://$GRPC/ --timeout-ms 50s => 0 ready
        rc status => 1 authentication required
        as watcher status => 0 zone3
        as watcher status --addr $HTTP => 1 is a port for HTTP
        as watcher node list --addr $RESP => 2 is a port for Redis clients
        as watcher alarm ack --all => 2 (@admin)
        as watcher node drain 3 => 2 (@admin)
        as watcher check => 2 (@admin)
        as root check => 0
        as reader backup create backup => 2 (@admin)
        as root backup create backup => 0
        as app del app:1 => 0
        as app backup restore backup => 2 (@admin)
        as root backup restore backup => 0
        as reader get app:1 => 0 one",
    );
}

fn bench(cluster: &Secured) {
    let grpc =
        ["unary", "unary-keyed", "pipeline", "smart", "smart-unary"].map(|via| (via, "GRPC"));
    for (via, port) in grpc.into_iter().chain([
        ("resp", "RESP"),
        ("resp-cluster", "RESP_CLUSTER"),
        ("http", "HTTP"),
    ]) {
        // A leader may move during the run. The keys are written before it, and a failure there gives no report.
        let bench = format!("bench --via {via} --addr ${port} --password $PASSWORD");
        cluster.expect(&format!(
            "{bench} --user root --json --value-bytes 100k | cat => 0 \"callers\":2
            {bench} --user reader => 1 User reader has no permissions to run the 'set' command"
        ));
    }
}

fn other_programs(cluster: &Secured) {
    cluster.expect_if_installed(
        "redis-cli --tls --version",
        r#"resp -c --user app --pass $PASSWORD set app:cli 1 => 0 OK
        resp get app:1 => 1 NOAUTH
        resp --user reader --pass $PASSWORD eval 'return redis.call("get", KEYS[1])' 1 app:1 => 0 one
        resp --user reader --pass $PASSWORD eval 'return redis.call("del", KEYS[1])' 1 app:1 => 1 'del'
        resp --user app --pass $PASSWORD client kill id 1 => 1 run the 'client|kill' command
        resp --user app --pass $PASSWORD flushall => 1 run the 'flushall' command
        resp --user app --pass $PASSWORD script flush => 1 run the 'script|flush' command
        resp --cert client-robot.crt --key client-robot.key acl whoami => 0 robot"#,
    );
    cluster.expect_if_installed(
        "curl --version",
        "http /cache/app:1 -u reader:$PASSWORD => 0 one
        http /cache/app:1 => 0 unauthenticated
        http /cache/app:1 -u reader:$PASSWORD -X DELETE => 0 User reader has no permissions to run the 'del' command
        http /metrics -u watcher:$PASSWORD => 0 # TYPE
        http /cache/other --cert client-robot.crt --key client-robot.key => 0 User robot has no permissions",
    );
    cluster.expect_if_installed(
        "grpcurl -version",
        r#"grpc app Get '{"key":"app:1"}' => 0 "one"
        grpc nobody Get '{"key":"app:1"}' => 1 Unauthenticated
        grpc reader Delete '{"key":"app:1"}' => 71 User reader has no permissions to run the 'del' command"#,
    );
    for class in ["Redis $RESP", "RedisCluster $RESP_CLUSTER"] {
        let lines = format!(
            r#"py {class} app 'r.set("app:py", 7), r.get("app:py"), r.evalsha(r.script_load("return 1"), 1, "app:py")' => 0 True b'7' 1
            py {class} reader 'r.set("app:py", 8)' => 1 User reader has no permissions to run the 'set' command"#
        );
        cluster.expect_if_installed("python3 -c 'import redis.cluster'", &lines);
    }
}

async fn rust_client(cluster: &Secured) {
    let app = Security::builder().user("app").password(PASSWORD);
    let robot = Security::builder()
        .cert_pem([cluster.read("client-robot.key"), cluster.read("client-robot.crt")].concat());
    for (user, security, mode) in
        [("app", app.clone(), CallMode::Pipeline), ("robot", robot, CallMode::Unary)]
    {
        let client = cluster.client(security, mode).await.unwrap();
        let value = user.repeat(50_000);
        client.set("app:rust", value.clone()).await.unwrap();
        assert!(
            client.get("app:rust").await.unwrap().unwrap().value.as_bytes() == value.as_bytes()
        );
        let error = client.set("other", "v").await.unwrap_err();
        assert_eq!(
            (&*error.reason, error.outcome, error.attempts),
            ("permission_denied", Outcome::Rejected, 1)
        );
        assert!(error.message.contains(&format!("User {user} ")), "{error}");
        let printed = format!("{client:?}");
        assert!(!printed.contains(PASSWORD) && !printed.contains("Basic"));
    }
    for (security, reason) in
        [(Security::builder(), "unauthenticated"), (app.password("x"), "wrong_password")]
    {
        assert_eq!(cluster.client(security, CallMode::Unary).await.unwrap_err().reason, reason);
    }
}

async fn redis_crate(cluster: &Secured) {
    async fn check(mut connection: impl ConnectionLike) {
        let mut multi = redis::pipe();
        multi.atomic().set("app:n", 1).ignore().incr("app:n", 1);
        assert_eq!(multi.query_async::<(i64,)>(&mut connection).await.unwrap(), (2,));
        let error = redis::cmd("GET").arg("other").exec_async(&mut connection).await.unwrap_err();
        assert!(
            error.to_string().contains("User app has no permissions to access the 'other' key"),
            "{error}"
        );
    }
    let url = format!("rediss://app:{PASSWORD}@{}", cluster.0.members[0].resp);
    let certs =
        redis::TlsCertificates { client_tls: None, root_cert: Some(cluster.read("ca.crt")) };
    let plain = redis::Client::build_with_tls(&*url, certs.clone()).unwrap();
    let patient = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(FORMS))
        .set_response_timeout(Some(FORMS));
    check(plain.get_multiplexed_async_connection_with_config(&patient).await.unwrap()).await;
    let builder = ClusterClient::builder([format!(
        "rediss://app:{PASSWORD}@{}",
        cluster.0.members[0].resp_cluster
    )])
    .certs(certs)
    .connection_timeout(FORMS)
    .response_timeout(FORMS);
    check(builder.build().unwrap().get_async_connection().await.unwrap()).await;
}

/// Writes `expired.pem`, with its key, and returns a server that shows it. A node would not start with it.
#[allow(deprecated, reason = "the builder takes ring, the only provider here")]
fn expired_certificate(cluster: &Secured) -> TlsAcceptor {
    let [ca, ca_key] =
        ["ca.crt", "ca.key"].map(|name| String::from_utf8(cluster.read(name)).unwrap());
    let issuer =
        rcgen::Issuer::from_ca_cert_pem(&ca, rcgen::KeyPair::from_pem(&ca_key).unwrap()).unwrap();
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let text = (params.signed_by(&key, &issuer).unwrap().pem() + &key.serialize_pem()).into_bytes();
    std::fs::write(cluster.0.dir.path().join("expired.pem"), &text).unwrap();
    let (chain, key) = (pem::certificates(&text).unwrap(), pem::private_key(&text).unwrap());
    Arc::new(
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap(),
    )
    .into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_of_tls_is_named_and_not_retried_until_the_deadline() {
    let _turn = half_a_turn().await;
    let mut cluster = Secured::start(1, "grpc = 'mutual'\nresp = 'mutual'\nhttp = 'off'\n").await;
    let expired = expired_certificate(&cluster);
    // One command uses the Rust client, the other a channel of its own.
    for command in ["set k v", "node list"] {
        cluster.expect(&format!(
            "rc {command} --cert client-app.crt --key client-app.key --tls-server-name localhost => 0
            rc {command} => 2 the node requires a client certificate
            rc {command} --cert expired.pem => 2 the client's certificate has expired
            rc {command} --cert other/client-app.crt --key other/client-app.key => 2 a CA that the node does not trust
            rc {command} --cert client-app.crt --key node.key => 2 node.key: the key does not fit
            rc {command} --cert client-app.crt => 2 no private key found
            rc {command} --tls-server-name elsewhere => 2 is for another name
            rc {command} --addr $HTTP => 2 does not use TLS
            $BINARY {command} --cacert other/ca.crt => 2 from an unknown CA
            $BINARY {command} => 2 requires TLS"
        ));
    }
    cluster.expect(
        "bench --via resp --addr $RESP => 1 the node requires a client certificate
        $BINARY bench --op get --addr $GRPC => 1 requires TLS",
    );

    let security = Security::builder()
        .cert_pem(cluster.read("client-app.crt"))
        .key_pem(cluster.read("client-app.key"));
    let client = cluster.client(security, CallMode::Pipeline).await.unwrap();
    cluster.0.kill(0);
    let listener = TcpListener::bind(&cluster.0.members[0].grpc).await.unwrap();
    let serve =
        async { while expired.accept(listener.accept().await.unwrap().0).await.is_err() {} };
    // The second write finds the circuit breaker open.
    let writes = async {
        [client.set("k", "v").await.unwrap_err(), client.set("k", "v").await.unwrap_err()]
    };
    let errors = tokio::select! {
        errors = writes => errors,
        () = serve => panic!("the client accepted an expired certificate"),
    };
    for error in errors {
        assert_eq!((&*error.reason, error.outcome), ("tls", Outcome::Rejected), "{error}");
        assert!(
            error.message.contains("the node's certificate has expired") && error.attempts < 20,
            "{error:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_needs_the_ca_and_a_user_of_its_source_and_shows_no_secret() {
    let _turn = half_a_turn().await;
    let source = Secured::start(1, "").await;
    let mut follower = ProcessCluster::start(Shape::new("memory")).await;
    let addr = follower.members[0].grpc.clone();
    let start = format!("$BINARY follow start --addr {addr} --timeout-ms 50s --from $GRPC");
    let login = "--source-cacert ca.crt --source-password-file password --source-user";
    source.expect(&format!(
        "rc user add root --preset admin < password => 0
        rc user add link --rules '+@admin -acl -config %R~*' < password => 0
        rc user add reader --preset read-only < password => 0
        rc set k copied => 0
        rc user passwd default --generate => 0
        {start} => 2 the source requires TLS: use --source-cacert
        {start} --source-cacert other/ca.crt => 2 unknown CA
        {start} --source-cacert ca.crt => 2 authentication required
        {start} {login} reader => 2 permissions
        {start} {login} link => 0 following"
    ));
    let cacert = String::from_utf8(source.read("ca.crt")).unwrap();
    let access = serde_json::json!({ "password": PASSWORD, "user": "link", "cacert": cacert });
    let order = serde_json::json!({ "from": [source.0.members[0].grpc], "source": access });
    following::post(&follower, "start", order).await;
    following::catch_up(&follower).await;
    source.expect(&format!(
        "$BINARY get k --addr {addr} => 0 copied
        $BINARY status --json --addr {addr} => 0 feeders
        as root user remove link => 0"
    ));
    following::reach(&follower, FeederState::Connecting).await;
    let log = follower.process(0).err() + &follower.process(0).out();
    assert!(log.matches("FollowStart").count() == 6 && !log.contains(PASSWORD), "{log}");
}
