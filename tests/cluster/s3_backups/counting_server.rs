//! A stand-in for S3 on loopback, with small objects in memory. It records its requests, and can delay one.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A command that sends one request at a time gets its answer after this time.
const GATE_PATIENCE: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct Bucket {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The method and the key of each.
    pub requests: Vec<(String, String)>,
    /// The next request for this key is answered only when so many others have overtaken it.
    pub gate: Option<(String, usize)>,
    /// The requests that had overtaken it when it was answered.
    pub passed_gate: usize,
}

#[derive(Default)]
pub struct CountingServer {
    pub bucket: Mutex<Bucket>,
    requested: Condvar,
}

impl CountingServer {
    /// Returns the server and its endpoint. It runs until the tests end.
    pub fn start() -> (Arc<Self>, String) {
        let (server, listener) =
            (Arc::<Self>::default(), TcpListener::bind("127.0.0.1:0").unwrap());
        let started = (Arc::clone(&server), format!("http://{}", listener.local_addr().unwrap()));
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let server = Arc::clone(&server);
                // A command that ends may reset its connections.
                std::thread::spawn(move || server.serve(&mut BufReader::new(socket?)));
            }
        });
        started
    }

    fn serve(&self, socket: &mut BufReader<TcpStream>) -> io::Result<()> {
        loop {
            let mut head = String::new();
            while socket.read_line(&mut head)? > 2 {}
            let mut words = head.split(' ');
            let Some((method, target)) = words.next().zip(words.next()) else { return Ok(()) };
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            socket.read_exact(&mut body)?;
            let found = self.answer(method, target.strip_prefix("/backups").unwrap(), body);
            let (status, body) = found.map_or((404, Vec::new()), |body| (200, body));
            let head = format!(
                "HTTP/1.1 {status} -\r\netag: 1\r\nlast-modified: Fri, 01 Jan 2027 00:00:00 GMT\r\n\
                 content-length: {}\r\n\r\n",
                body.len()
            );
            let body = if method == "HEAD" { &[][..] } else { &body[..] };
            socket.get_mut().write_all(&[head.as_bytes(), body].concat())?;
        }
    }

    fn answer(&self, method: &str, target: &str, body: Vec<u8>) -> Option<Vec<u8>> {
        if target == "?delete" {
            let body = String::from_utf8(body).unwrap();
            let keys = body.split("<Key>").skip(1).map(|rest| rest.split('<').next().unwrap());
            let deleted = keys.map(|key| {
                self.answer("DELETE", key, Vec::new());
                format!("<Deleted><Key>{key}</Key></Deleted>")
            });
            return Some(
                format!("<DeleteResult>{}</DeleteResult>", String::from_iter(deleted)).into(),
            );
        }
        let (key, mut bucket) = (target.trim_start_matches('/'), self.bucket.lock());
        bucket.requests.push((method.to_owned(), key.to_owned()));
        self.requested.notify_all();
        if let Some((_, others)) = bucket.gate.take_if(|(gated, _)| gated == key) {
            let is_closed = |bucket: &mut Bucket| bucket.overtakers(key) < others;
            self.requested.wait_while_for(&mut bucket, is_closed, GATE_PATIENCE);
            bucket.passed_gate = bucket.overtakers(key);
        }
        if let Some(query) = key.strip_prefix('?') {
            let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap();
            return Some(bucket.list(&prefix.replace("%2F", "/")).into_bytes());
        }
        match method {
            "GET" | "HEAD" => return bucket.objects.get(key).cloned(),
            "PUT" => bucket.objects.insert(key.to_owned(), body),
            "DELETE" => bucket.objects.remove(key),
            _ => panic!("{method} {target}"),
        };
        Some(Vec::new())
    }
}

impl Bucket {
    /// The requests for the segments beyond `key`, in whichever direction the command goes. Some may arrive before it.
    fn overtakers(&self, key: &str) -> usize {
        let segments = self.requests.iter().filter(|(_, other)| other.ends_with(".changes"));
        let on =
            |side| segments.clone().filter(|(_, other)| other.as_str().cmp(key) == side).count();
        on(Ordering::Less).min(on(Ordering::Greater))
    }

    fn list(&self, prefix: &str) -> String {
        let elements = self.objects.iter().filter_map(|(key, content)| {
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((folder, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>\
                     <LastModified>2027-01-01T00:00:00Z</LastModified></Contents>",
                    content.len()
                ),
            })
        });
        let elements = String::from_iter(BTreeSet::from_iter(elements));
        format!("<ListBucketResult>{elements}</ListBucketResult>")
    }
}
