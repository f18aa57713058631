//! Stands in for a Redis with RedisJSON and RedisBloom. Its keys live in database 1 of a raftcache cluster.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use redis::{ConnectionLike as _, FromRedisValue as _, Value};

use super::rig::RespSession;

const HISTORY: &str = "0123456789012345678901234567890123456789";

pub struct ModuleServer {
    /// A write through this session is not replicated.
    pub keys: RespSession,
    snapshot: Vec<u8>,
    replica: Option<TcpStream>,
    offset: usize,
}

fn encode(reply: &Value) -> Vec<u8> {
    let (head, body) = match reply {
        Value::Nil => ("$-1".to_owned(), Vec::new()),
        Value::Okay => ("+OK".to_owned(), Vec::new()),
        Value::Int(number) => (format!(":{number}"), Vec::new()),
        Value::SimpleString(text) => (format!("+{text}"), Vec::new()),
        Value::ServerError(error) => {
            (format!("-{} {}", error.code(), error.details().unwrap_or("")), Vec::new())
        }
        Value::BulkString(bytes) => (format!("${}", bytes.len()), [bytes, &b"\r\n"[..]].concat()),
        Value::Array(items) => {
            (format!("*{}", items.len()), Vec::from_iter(items.iter().map(encode)).concat())
        }
        other => panic!("{other:?} is not of RESP2"),
    };
    [head.as_bytes(), b"\r\n", &body].concat()
}

impl ModuleServer {
    /// Returns the server and its URL. A replica gets `snapshot`.
    pub fn start(mut keys: RespSession, snapshot: Vec<u8>) -> (Arc<Mutex<Self>>, String) {
        keys.run("SELECT 1");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}/0", listener.local_addr().unwrap());
        let server =
            Arc::new(Mutex::new(ModuleServer { keys, snapshot, replica: None, offset: 0 }));
        let weak = Arc::downgrade(&server);
        std::thread::spawn(move || {
            while let (Ok((socket, _)), Some(server)) = (listener.accept(), weak.upgrade()) {
                std::thread::spawn(move || Self::serve(&server, socket));
            }
        });
        (server, url)
    }

    /// Runs commands that `; ` separates, and replicates them verbatim, as the modules do.
    pub fn write(&mut self, lines: &str) {
        for line in lines.split("; ") {
            if !line.starts_with("_FT.") {
                self.keys.ask::<()>(line);
            }
            let packed =
                redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).get_packed_command();
            self.replica.as_mut().unwrap().write_all(&packed).unwrap();
            self.offset += packed.len();
        }
    }

    fn serve(server: &Mutex<Self>, mut socket: TcpStream) -> std::io::Result<()> {
        let (mut parser, mut queued) = (redis::Parser::new(), None::<Vec<Vec<Vec<u8>>>>);
        while let Ok(request) = parser.parse_value(&socket) {
            let words = Vec::<Vec<u8>>::from_redis_value(request).unwrap();
            let mut server = server.lock().unwrap();
            let reply = match (&words[0][..], &mut queued) {
                (b"REPLCONF", _) if words[1] == b"ACK" => continue,
                (b"PSYNC", _) => {
                    write!(socket, "+FULLRESYNC {HISTORY} 0\r\n${}\r\n", server.snapshot.len())?;
                    socket.write_all(&server.snapshot)?;
                    server.replica = Some(socket.try_clone()?);
                    continue;
                }
                (b"MULTI", queued) => {
                    *queued = Some(Vec::new());
                    Value::Okay
                }
                (b"EXEC", queued) => Value::Array(
                    queued.take().unwrap().iter().map(|words| server.run(words)).collect(),
                ),
                (_, Some(queued)) => {
                    queued.push(words);
                    Value::SimpleString("QUEUED".to_owned())
                }
                (_, None) => server.run(&words),
            };
            socket.write_all(&encode(&reply))?;
        }
        Ok(())
    }

    fn run(&mut self, words: &[Vec<u8>]) -> Value {
        match &words[0][..] {
            b"SELECT" | b"REPLCONF" => Value::Okay,
            b"INFO" => {
                let point =
                    format!("master_replid:{HISTORY}\r\nmaster_repl_offset:{}", self.offset);
                Value::BulkString(format!("run_id:1\r\nrole:master\r\n{point}\r\n").into())
            }
            _ => self.keys.0.req_command(redis::Cmd::new().arg(words)).unwrap(),
        }
    }
}
