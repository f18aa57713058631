//! SeaweedFS as an S3 server on loopback, with the bucket `backups`.

use std::fs::{self, File};
use std::process::{Child, Command};

use raftcache_test_support::harness::FORMS;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use raftcache_test_support::skip;

const IDENTITIES: &str = r#"{"identities": [{"name": "test", "actions": ["Admin"],
    "credentials": [{"accessKey": "id", "secretKey": "secret"}]}]}"#;
const FLAGS: &str = "-logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
    -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock \
    -volume.max=64 -volume.minFreeSpace=0";
/// Each has an HTTP port and a gRPC port.
const SERVICES: [&str; 4] = ["s3", "master", "volume", "filer"];

pub struct S3Server {
    dir: tempfile::TempDir,
    ports: Vec<u16>,
    process: Option<Child>,
}

impl S3Server {
    /// `None` if a program is missing.
    pub async fn start() -> Option<Self> {
        for (program, argument) in [("weed", "version"), ("curl", "--version")] {
            if Command::new(program).arg(argument).output().is_err() {
                skip::missing(program);
                return None;
            }
        }
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2 * SERVICES.len(), 1));
        fs::write(dir.path().join("s3.json"), IDENTITIES).unwrap();
        let mut server = S3Server { dir, ports, process: None };
        server.launch().await;
        Some(server)
    }

    pub async fn launch(&mut self) {
        let mut weed = Command::new("weed");
        weed.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).args(FLAGS.split(' '));
        for (service, ports) in SERVICES.iter().zip(self.ports.chunks(2)) {
            weed.arg(format!("-{service}.port={}", ports[0]));
            weed.arg(format!("-{service}.port.grpc={}", ports[1]));
        }
        let log = File::create(self.dir.path().join("log")).unwrap();
        weed.current_dir(self.dir.path()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(weed.spawn().unwrap());
        until("the S3 server stores an object", FORMS, async || {
            // Refused after a restart, when the bucket exists.
            self.request("PUT", "", "");
            self.request("PUT", "probe", "probe").then_some(())
        })
        .await;
    }

    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[0])
    }

    /// Whether a request for an object of the bucket succeeds.
    pub fn request(&self, method: &str, object: &str, body: &str) -> bool {
        let flags = "--disable --fail --noproxy * --max-time 60 --aws-sigv4 aws:amz:us-east-1:s3 --user id:secret \
            --header x-amz-content-sha256:UNSIGNED-PAYLOAD";
        let mut curl = Command::new("curl");
        curl.args(flags.split(' ')).args(["--request", method, "--data-raw", body]);
        curl.arg(format!("{}/backups/{object}", self.endpoint())).output().unwrap().status.success()
    }

    /// `raftcache backup LINE`, with this server's endpoint and credentials as its only variables.
    pub fn backup(&self, line: &str) -> Command {
        backup_at(&self.endpoint(), line)
    }
}

pub fn backup_at(endpoint: &str, line: &str) -> Command {
    let mut command = Command::new(raftcache_test_support::binary());
    command.arg("backup").args(line.split(' ')).env_clear().env("AWS_ENDPOINT_URL", endpoint);
    command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "secret");
    command
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            log.lines()
                .skip(log.lines().count().saturating_sub(20))
                .for_each(|line| eprintln!("{line}"));
        }
    }
}
